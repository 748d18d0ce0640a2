"""Tries out a user's optimizer on toy weights, before the model loads.

Unlike a plain loop, a run drops the state that an optimizer's constructor creates, saves only `state[parameter]`, and
may freeze weights or update a few at a time. An optimizer that can't handle this would fail without an error. So each
case is rehearsed here with the run's own code, and must produce the same weights as a plain loop.
"""

import logging
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, RaylmError
from raylm.optim.build import build_optimizer, list_arguments, load_optimizer_class
from raylm.optim.registry import is_own_optimizer, suggest_built_in
from raylm.runs.checkpoints.state import EMA, collect_state, restore_state
from raylm.trainer.strategies.base import select_trained
from raylm.trainer.strategies.sharded_optimizer import OneRankOptimizer, ParameterShard
from raylm.user_code.imports import describe_error, remove_fingerprint
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

_RATE = 0.01
_MAX_GRAD_NORM = 10.0
_SCHEDULE = (1.0, 0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3)
_FROZEN_STEPS = (2, 3)
_RESUMED_STEP = 5
_SECOND_BLOCK = "layers.1.weight"
_TOLERANCE = 1e-4
"""Relative to the largest update. Kernels may round differently when they get fewer tensors at once."""
_BASICS = (
    "It must take parameter groups and lr, step without a closure, and work on the CPU. Except with LoRA, it also gets "
    "one-dimensional weights."
)
_USE_STATE = "Keep all that outlasts a step in self.state[p], as tensors or numbers, and create it in step()."
_USE_LOW_RANK = "Set optimizer=galore or optimizer=apollo, which are built in and take optimizer.options.rank."
_HIDDEN_STATE = {
    "SWATS": "records its switch to SGD in a group, which checkpoints don't save",
    "SCIONLight": "keeps its momentum in the gradients, which raylm clears after each step",
}
"""Classes of pytorch_optimizer whose problem a few toy steps can't reveal."""


def check_own_optimizer(config: TrainConfig) -> None:
    """Raises ConfigError if a user's optimizer would train differently in this run than in a plain PyTorch loop."""
    if is_own_optimizer(config.optimizer.name):
        with suggest_built_in(config.optimizer.name):
            _rehearse(config)


def _rehearse(config: TrainConfig) -> None:
    with _refuse(config, "doesn't work in a plain loop", _BASICS):
        plain = _PlainLoop(config)
        _check_kind(config, plain.optimizer)
        attributes = _describe_attributes(plain.optimizer)
        expected = plain.train()
        if not expected.isfinite().all():
            raise _MismatchError("a few toy steps gave weights that aren't finite")
    with _refuse(config, "would train without its low-rank projection", _USE_LOW_RANK, "optimizer=galore"):
        _check_needs_no_rank(config, expected)
    with _refuse(config, "can't be saved in a checkpoint", _USE_STATE):
        _check_state(plain.optimizer, attributes)
    with _refuse(config, "changes when raylm builds it", f"{_USE_STATE} Read settings from each group."):
        _compare(_SingleLoop(config).train(), expected)
        _check_settings_apply(config, expected)
    freezes = config.method.rotates_blocks
    if freezes:
        with _refuse(config, "doesn't work with LISA", "Skip parameters whose grad is None, or use another method."):
            unfrozen = expected
            expected = _LisaLoop(config).train(freezes=True)
            _compare(expected[0], unfrozen[0])
            _compare(expected[_FROZEN_STEPS[-1], 1], expected[_FROZEN_STEPS[0] - 1, 1])
    with _refuse(config, "wouldn't resume exactly", _USE_STATE):
        _compare(_ResumedLoop(config).train(freezes=freezes), expected)
    if config.training.ema_decay:
        with _refuse(config, "doesn't work with training.ema_decay", "Only change its own keys of self.state[p]."):
            _compare(_AveragedLoop(config).train(freezes=freezes), expected)
    if config.strategy == "ddp":
        with _refuse(config, "doesn't work with DDP, which reuses the gradients' memory", "Clone any that it keeps."):
            _compare(_DdpLoop(config).train(freezes=freezes), expected)
    elif config.strategy != "single":
        remedy = "Update each parameter on its own, and skip any whose grad is None. Or set strategy=ddp."
        with _refuse(config, f"doesn't work with {config.strategy}, which updates a few weights at a time", remedy):
            _compare(_ShardedLoop(config).train(freezes=freezes), expected)


@contextmanager
def _refuse(config: TrainConfig, problem: str, remedy: str, *overrides: str) -> Iterator[None]:
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    except RaylmError:
        raise
    except Exception as error:  # the user's code may raise anything
        reason = str(error) if isinstance(error, _MismatchError) else f"it {describe_error(error)}"
        refusal = ConfigError("optimizer.name", f"{_get_name(config)} {problem}: {reason}.", remedy)
        refusal.overrides = overrides
        raise refusal from error


class _MismatchError(Exception):
    """A problem that a rehearsal found in the optimizer."""


def _get_name(config: TrainConfig) -> str:
    return remove_fingerprint(config.optimizer.name)


def _compare(found: Tensor, expected: Tensor) -> None:
    if not torch.allclose(found, expected, rtol=0, atol=_TOLERANCE * expected.abs().max().item()):
        raise _MismatchError("a few toy steps gave different weights")


def _check_kind(config: TrainConfig, optimizer: object) -> None:
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ConfigError("optimizer.name", f"{_get_name(config)} isn't a torch.optim.Optimizer.", "Subclass it.")
    if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
        problem = f"{_get_name(config)} has train() and eval() modes, which raylm doesn't switch."
        raise ConfigError("optimizer.name", problem, "Use schedulefree_adamw or schedulefree_sgd.")
    if type(optimizer).__module__.startswith("pytorch_optimizer.") and type(optimizer).__name__ in _HIDDEN_STATE:
        problem = f"{_get_name(config)} {_HIDDEN_STATE[type(optimizer).__name__]}."
        raise ConfigError("optimizer.name", problem, "Use another optimizer.")


def _check_needs_no_rank(config: TrainConfig, expected: Tensor) -> None:
    """Raises _MismatchError if a `rank` in the groups changes what the optimizer does. Without one, classes such as
    GaLore silently fall back to AdamW."""
    loop = _PlainLoop(config)
    for group in loop.optimizer.param_groups:
        group.setdefault("rank", 2)
    try:
        _compare(loop.train(), expected)
    except Exception as error:  # it may look for more settings once it finds a rank
        raise _MismatchError("it only projects parameter groups that have a rank") from error


def _check_state(optimizer: torch.optim.Optimizer, before: Mapping[str, object]) -> None:
    """Raises _MismatchError if the optimizer keeps state that a checkpoint wouldn't save.

    Such state may matter only after hundreds of steps, so comparing a few toy steps wouldn't reveal it.
    """
    after = _describe_attributes(optimizer)
    counts = [group.get("step") for group in optimizer.param_groups]
    if all(isinstance(count, int) and count == len(_SCHEDULE) for count in counts):
        del after["group['step']"]  # the run keeps a plain step count per parameter
    for name, value in after.items():
        if value != before.get(name):
            raise _MismatchError(f"step() changes {name}")
    for key, slots in optimizer.state.items():
        if not isinstance(key, nn.Parameter):
            raise _MismatchError(f"self.state[{key!r}] belongs to no parameter")
        for slot, value in slots.items():
            if not (isinstance(value, Tensor | int | float) and isinstance(slot, str) and slot.isidentifier()):
                raise _MismatchError(f"self.state[p][{slot!r}] holds a {type(value).__name__}")


def _describe_attributes(optimizer: torch.optim.Optimizer) -> dict[str, object]:
    attributes = {f"self.{name}": value for name, value in vars(optimizer).items()}
    del attributes["self.state"], attributes["self.param_groups"]
    for name in {name for group in optimizer.param_groups for name in group} - {"lr"}:
        attributes[f"group[{name!r}]"] = [group.get(name) for group in optimizer.param_groups]
    return {name: _copy_numbers(value) for name, value in attributes.items()}


def _copy_numbers(value: object) -> object:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple | deque):
        return [_copy_numbers(item) for item in value]
    if isinstance(value, Tensor) and not isinstance(value, nn.Parameter):
        return value.tolist()
    return value if isinstance(value, int | float) else None


def _check_settings_apply(config: TrainConfig, expected: Tensor) -> None:
    name = _get_name(config)
    if not expected[-1].any(dim=-1).all():
        raise ConfigError("optimizer.name", f"{name} leaves weights unchanged.", "Update all of self.param_groups.")
    without_decay = config.replace({"optimizer.weight_decay": 0.0})
    if config.optimizer.weight_decay and torch.equal(_SingleLoop(without_decay).train(), expected):
        raise ConfigError("optimizer.weight_decay", f"{name} ignores it.", "Remove it, or read group['weight_decay'].")
    if torch.equal(_SingleLoop(config).train(schedule=[1.0] * len(_SCHEDULE)), expected):
        warn_once(logger, f"{name} doesn't read group['lr'] in each step, so warmup and decay have no effect.")


class _PlainLoop:
    """Trains two matrices, and a norm unless the run only trains adapters."""

    def __init__(self, config: TrainConfig) -> None:
        torch.manual_seed(0)
        shapes: dict[str, tuple[int, ...]] = {"layers.0.weight": (16, 8), _SECOND_BLOCK: (8, 16)}
        if not config.method.adapter:
            shapes["norm.weight"] = (128,)
        self.weights = {name: nn.Parameter(0.1 * torch.randn(shape)) for name, shape in shapes.items()}
        changes = {
            "learning_rate": _RATE,
            "learning_rates": {_SECOND_BLOCK: _RATE / 2} if config.optimizer.learning_rates else {},
            "weight_decay": 0.1 if config.optimizer.weight_decay else 0.0,
        }
        self.config = config.optimizer.replace(changes)
        self.optimizer = self.build()
        self.rates = [group["lr"] for group in self.optimizer.param_groups]

    def build(self) -> torch.optim.Optimizer:
        config = self.config
        groups: dict[tuple[float, float], list[nn.Parameter]] = {}
        for name, weight in self.weights.items():
            decay = config.weight_decay if weight.ndim == 2 else 0.0
            groups.setdefault((config.learning_rates.get(name, _RATE), decay), []).append(weight)
        options = dict(config.options)
        if "weight_decay" in list_arguments(config.name):
            options["weight_decay"] = config.weight_decay
        listed = [{"params": weights, "lr": rate, "weight_decay": decay} for (rate, decay), weights in groups.items()]
        return load_optimizer_class(config.name)(listed, lr=_RATE, **options)

    def train(self, *, freezes: bool = False, schedule: Sequence[float] = _SCHEDULE) -> Tensor:
        """Returns (steps, weights, 128): how far each weight has moved after each step."""
        initial = self._flatten()
        max_norm = min(self.config.max_grad_norm, _MAX_GRAD_NORM)
        moves = []
        for step, factor in enumerate(schedule):
            torch.manual_seed(step)
            noise = torch.randn(initial.shape)
            gradients = max_norm * (initial + noise) / (initial + noise).norm() / (1 + step % 3)  # as after clipping
            frozen = {_SECOND_BLOCK} if freezes and step in _FROZEN_STEPS else set()
            self.prepare(step, frozenset(self.weights.keys() - frozen))
            for group, rate in zip(self.optimizer.param_groups, self.rates, strict=True):
                group["lr"] = rate * factor
            pairs = zip(self.weights.items(), gradients, strict=True)
            self.update({name: gradient.view_as(weight) for (name, weight), gradient in pairs if name not in frozen})
            moves.append(self._flatten() - initial)
        return torch.stack(moves)

    def prepare(self, step: int, trained: frozenset[str]) -> None:
        select_trained(self.optimizer, self.weights.items(), trained)

    def update(self, gradients: Mapping[str, Tensor]) -> None:
        for name, gradient in gradients.items():
            self.weights[name].grad = gradient
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=True)

    def _flatten(self) -> Tensor:
        return torch.stack([weight.detach().flatten() for weight in self.weights.values()])


class _SingleLoop(_PlainLoop):
    def build(self) -> torch.optim.Optimizer:
        return build_optimizer(self.weights.items(), self.config)


class _LisaLoop(_SingleLoop):
    def build(self) -> torch.optim.Optimizer:
        self.weights[_SECOND_BLOCK].requires_grad_(False)  # as with offloaded master weights
        return super().build()


class _ResumedLoop(_SingleLoop):
    def prepare(self, step: int, trained: frozenset[str]) -> None:
        super().prepare(step, trained)
        if step == _RESUMED_STEP:
            state = collect_state(list(self.weights.items()), self.optimizer)
            self.weights = {name: nn.Parameter(torch.ones_like(weight)) for name, weight in self.weights.items()}
            self.optimizer = self.build()
            restore_state(list(self.weights.items()), self.optimizer, state)


class _AveragedLoop(_SingleLoop):
    def update(self, gradients: Mapping[str, Tensor]) -> None:
        averaged = [weight for weight, slots in self.optimizer.state.items() if EMA in slots]
        super().update(gradients)
        if any(EMA not in self.optimizer.state[weight] for weight in averaged):
            raise _MismatchError("step() drops the average, which raylm keeps in self.state[p]")
        for name in gradients:
            self.optimizer.state[self.weights[name]][EMA] = self.weights[name].detach().clone()


class _DdpLoop(_SingleLoop):
    def update(self, gradients: Mapping[str, Tensor]) -> None:
        super().update(gradients)
        for gradient in gradients.values():
            gradient.zero_()


class _ShardedLoop(_SingleLoop):
    def __init__(self, config: TrainConfig) -> None:
        super().__init__(config)
        shapes = {name: weight.shape for name, weight in self.weights.items()}
        self._sharded = OneRankOptimizer(shapes, lambda named: build_optimizer(named, self.config))

    def prepare(self, step: int, trained: frozenset[str]) -> None:
        self._sharded.train_only(trained)

    def update(self, gradients: Mapping[str, Tensor]) -> None:
        flat = {name: weight.detach().view(-1) for name, weight in self.weights.items()}
        shards = {name: ParameterShard(flat[name], gradient.flatten()) for name, gradient in gradients.items()}
        self._sharded.step(shards, self.optimizer.param_groups)
