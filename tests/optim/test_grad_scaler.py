"""Loss scaling, compared with torch.amp.GradScaler on a CPU."""

from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.config.trainer import FsdpConfig, OptimizerConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.errors import ConfigError, TrainingError
from raylm.models.load import load_model
from raylm.objectives.module import LossModule
from raylm.optim.build import build_optimizer
from raylm.optim.grad_scaler import LossScaler
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import SingleStrategy
from raylm.trainer.strategies.ddp import DdpStrategy
from raylm.trainer.strategies.fsdp import FsdpStrategy
from raylm.utils.device import check_fp16
from tests.support.ranks import Ranks
from tests.trainer.support import make_config, whole_state

CPU = torch.device("cpu")
OPTIMIZER = OptimizerConfig(learning_rate=1e-2)
STEPS = 14
INTERVAL = 4
INITIAL = 2.0**24


def _batch(step: int) -> PackedBatch:
    ids = np.random.default_rng(step).integers(3, 200, 20).astype(np.int32)
    return collate([ids], [np.ones(20, bool)])


def _module(folder: Path) -> LossModule:
    return LossModule(load_model(ModelConfig(path=str(folder)), CPU))


def _run(strategy: Any, scaler: LossScaler, steps: range) -> list[tuple[float, int]]:
    """Returns the scale after each step, and the number of overflows so far."""
    found = []
    for step in steps:
        micro_batches = [_batch(2 * step + number) for number in range(strategy.rank, 2, strategy.world_size)]
        train_step(strategy, micro_batches, max_grad_norm=0.5, precision="fp16", step=step, scaler=scaler)
        found.append((scaler.scale, scaler.overflows))
    return found


def _single(folder: Path) -> SingleStrategy:
    return SingleStrategy(_module(folder), lambda named: build_optimizer(named, OPTIMIZER), CPU)


def _scaler() -> LossScaler:
    return LossScaler(initial=INITIAL, growth_interval=INTERVAL)


def _reference(folder: Path) -> tuple[list[float], dict[str, torch.Tensor]]:
    """The loop in PyTorch's documentation: unscale, clip, step, update."""
    module = _module(folder).train()
    optimizer = build_optimizer(module.named_trainable_parameters(), OPTIMIZER)
    scaler = torch.amp.GradScaler("cpu", init_scale=INITIAL, growth_interval=INTERVAL)
    scales = []
    for step in range(STEPS):
        batches = [_batch(2 * step + number) for number in range(2)]
        for batch in batches:
            with torch.autocast("cpu", torch.float16):
                loss = module(batch)
            scaler.scale(loss / sum(each.loss_tokens for each in batches)).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_([p for group in optimizer.param_groups for p in group["params"]], 0.5)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        scales.append(scaler.get_scale())
    return scales, dict(module.named_trainable_parameters())


def test_it_is_torchs_scaler(tiny_model_dir: Path) -> None:
    """Compares the skipped steps, the scale after each step, and the weights. A run that resumes in the middle is
    identical, bit for bit."""
    scales, weights = _reference(tiny_model_dir)
    strategy = _single(tiny_model_dir)
    found = _run(strategy, _scaler(), range(STEPS))
    assert [scale for scale, _ in found] == scales
    assert found[-1][1] == sum(after < before for before, after in pairwise([INITIAL, *scales])) > 2
    assert any(after > before for before, after in pairwise(scales)), "it grows again"
    for name, parameter in strategy.module.named_trainable_parameters():
        assert torch.equal(parameter, weights[name])
    half = _single(tiny_model_dir)
    first = _scaler()
    _run(half, first, range(5))
    again = _single(tiny_model_dir)
    second = _scaler()
    again.load_state({**whole_state(half), **first.state()})
    second.load_state(first.state())
    assert _run(again, second, range(5, STEPS)) == found[5:]
    assert all(
        torch.equal(p, dict(strategy.module.named_trainable_parameters())[name])
        for name, p in again.module.named_trainable_parameters()
    )


@pytest.mark.parametrize(("name", "more"), [("ddp", 2), ("fsdp", 1)])
def test_ranks_agree_on_the_steps_they_pass_over(pool: Ranks, tiny_model_dir: Path, name: str, more: int) -> None:
    """DDP averages gradients, so raylm multiplies the loss by the number of ranks, and overflows occur earlier."""
    expected = _run(_single(tiny_model_dir), _scaler(), range(STEPS))
    assert pool.run(2, _rank, str(tiny_model_dir), name, more) == [expected, expected]


def _rank(rank: int, world_size: int, folder: str, name: str, more: int) -> list[tuple[float, int]]:
    module = _module(Path(folder))
    build = lambda named: build_optimizer(named, OPTIMIZER)  # noqa: E731
    strategy = FsdpStrategy(module, build, CPU, FsdpConfig()) if name == "fsdp" else DdpStrategy(module, build, CPU)
    scaler = LossScaler(initial=INITIAL / more, growth_interval=INTERVAL)
    return [(scale * more, overflows) for scale, overflows in _run(strategy, scaler, range(STEPS))]


def test_gradients_that_are_never_finite_stop_the_run(tiny_model_dir: Path) -> None:
    strategy = _single(tiny_model_dir)
    scaler = LossScaler(initial=4.0)
    weight = strategy.module.named_trainable_parameters()[0][1]
    weight.register_hook(lambda grad: grad * float("inf"))
    before = weight.detach().clone()
    with pytest.raises(TrainingError, match="step 2: the gradients are not finite at any loss scale"):
        _run(strategy, scaler, range(5))
    assert torch.equal(weight, before)


def test_fp16_is_refused_where_it_cannot_be(tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="fp16 needs a GPU"):
        check_fp16(on_gpu=False)
    for setting in ("use_gpu=false", "strategy=deepspeed"):
        with pytest.raises(ConfigError, match=f"precision=fp16 can't be combined with {setting}"):
            make_config(tiny_model_dir, tmp_path, "training.precision=fp16", setting)
