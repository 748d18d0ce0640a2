"""The startup probe: runs a loaded model on short random sequences to find out how it can be trained.

A model's name doesn't say whether its attention keeps packed sequences apart, or what it does to its logits. So the
fast ways to run it are compared with a reference, one sequence at a time with `LossModule.use_reference`, and the
logits' scale and cap are measured.
"""

import logging
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Self

import numpy as np
import torch
from torch import Tensor, nn

from raylm.data.batching.batch import collate
from raylm.errors import KernelError, ModelError, explain_non_finite, first_line
from raylm.models.attention.packed import FLASH, VARLEN, WITH_PREFIXES
from raylm.models.attention.state_space import find_mixers, has_kept_sequences_apart, is_prepared
from raylm.models.attention.support import list_attention_fallbacks
from raylm.models.attention.switch import get_attention, get_window, set_attention, use_attention, use_window
from raylm.models.classes import explain_not_decoder_only
from raylm.models.experts.routers import ExpertChoices
from raylm.models.remote_code import USE_BUILT_IN, uses_own_model_class
from raylm.models.rope import depends_on_batch
from raylm.models.rounding import compute_in
from raylm.models.structure import LogitTransform, get_backbone, get_logit_transform, get_output_layer, unwrap_model
from raylm.objectives.base import select_states
from raylm.objectives.cross_entropy import compute_logits
from raylm.objectives.module import LossModule
from raylm.objectives.roles import ModelUse
from raylm.utils.device import autocast

if TYPE_CHECKING:
    from transformers import PreTrainedModel
    from transformers.utils import ModelOutput

logger = logging.getLogger(__name__)

PROBE_LENGTHS = (5, 30, 17)
PROBE_WINDOW = 8
"""Sliding windows are shortened to this many tokens, so that the probe reaches beyond them."""
MIXER_PROBE_LENGTH = 80
"""Longer than the 64-token chunks between which linear-attention kernels carry their state."""
PROBE_TOLERANCE = {"fp32": 1e-3, "bf16": 1e-1, "fp16": 3e-2}
"""Maximum difference, as a fraction of the largest value. Rounding errors grow with the number of layers: for a random
model with 28 layers, two implementations in bf16 differ by 3e-2. If attention ignores a window or a boundary, the
difference is above 0.3. Both passes use the same experts: another expert can change a token as much as a fault."""
_SMALL_LOGIT = 2.0**-14
"""Too small for soft-capping to change."""
_FATAL = re.compile(r"CUDA error|Error \[CUDA\]|CUBLAS_STATUS|out of memory|allocate memory|bad_alloc")


class PackingError(ModelError):
    """A model can't keep the sequences in a micro-batch apart."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """Everything that probing sets on a module."""

    attention: str
    logit_transform: LogitTransform
    packs_sequences: bool
    shares_prefixes: bool

    @classmethod
    def read(cls, module: LossModule) -> Self:
        """Returns the verdict for a module that has passed the probe."""
        model = unwrap_model(module.model)
        return cls(get_attention(model), get_logit_transform(model), module.packs_sequences, module.shares_prefixes)

    def apply(self, module: LossModule) -> None:
        """Sets up another copy of the model as if it had been probed."""
        model = unwrap_model(module.model)
        set_attention(model, self.attention)
        model.logit_transform = self.logit_transform
        module.packs_sequences = self.packs_sequences
        module.shares_prefixes = self.shares_prefixes


@dataclass(frozen=True, slots=True)
class _OwnPass:
    """The results of a model's own forward pass, and the logits that raylm's losses compute from its states."""

    states: Tensor
    logits: Tensor
    rebuilt_logits: Tensor


class ModelProbe:
    """Tests a model for one use. All ranks must make the same calls, and `check_reference` comes first.

    Args:
        device: Where the model computes. With offloading, its weights may be elsewhere.
    """

    def __init__(self, module: LossModule, use: ModelUse, device: torch.device, precision: str) -> None:
        self._module = module
        self._model = unwrap_model(module.model)
        self._use = use
        self._runs_own_code = uses_own_model_class(use.config)
        self._name = use.config.path
        # In a precision that spoils the model, rounding looks like a fault. Flash kernels have no wider one.
        is_flash = get_attention(self._model) in (VARLEN, *FLASH)
        self._is_widened = precision in (module.unfit_precisions or ()) and not is_flash
        self._precision = "fp32" if self._is_widened else precision
        self._tolerance = PROBE_TOLERANCE[self._precision]
        self._device = device
        self._rng = np.random.default_rng(0)
        self._expert_choices = ExpertChoices()
        self._mixers = find_mixers(self._model.get_decoder())
        lengths = (*PROBE_LENGTHS, MIXER_PROBE_LENGTH) if self._mixers else PROBE_LENGTHS
        self._sequences = [self._draw_tokens(length) for length in lengths]

    def check_reference(self) -> None:
        """Computes the reference outputs, and sets the model's `LogitTransform`.

        Raises:
            ModelError: The model fails, overflows or isn't causal, or its logits aren't a linear layer's.
        """
        first = self._sequences[0]
        other_ending = np.append(first[:2], self._draw_tokens(len(first) - 2))
        has_head = self._model.get_output_embeddings() is not None
        try:
            with self._probing(), self._module.use_reference():
                own_pass = self._measure_logits(first) if has_head else None
                self._expected = self._compute_separately(self._sequences)
                other_states = self._compute_packed([other_ending])
        except Exception as error:
            if _is_fatal(error):
                raise
            problem = f"fails on a short text ({_describe(error)})."
            remedy = USE_BUILT_IN if self._runs_own_code else "Try it without quantization, or use another model."
            raise ModelError(self._name, problem, remedy) from error
        if not self._expected.isfinite().all() or (own_pass and not own_pass.rebuilt_logits.isfinite().all()):
            raise explain_non_finite(self._name, self._precision, self._use.role.fp32_setting)
        if not _is_close(other_states[:2], self._expected[:2], self._tolerance):
            raise explain_not_decoder_only(self._name, "lets tokens attend to later ones")
        if own_pass and not _is_close(self._expected[: len(first)], own_pass.states, self._tolerance):
            raise ModelError(self._name, "gives wrong outputs when its decoder runs alone.", "Use another model.")
        if own_pass and not _is_close(own_pass.rebuilt_logits, own_pass.logits, self._tolerance / 10):
            problem = "needs more than a linear layer, a scale and a cap to compute its logits."
            raise ModelError(self._name, problem, "Use another model.")

    def check_attention(self, *, packing: bool) -> None:
        """Compares the model's attention with the reference. If it's wrong or fails, `model.attention=auto` switches to
        the fastest implementation that works.

        Raises:
            ModelError: The implementation that the user chose doesn't work, or none does.
            KernelError: It only works uncompiled.
            PackingError: None works on packed sequences.
        """
        unknown = [type(mixer).__name__ for mixer in self._mixers if not has_kept_sequences_apart(mixer)]
        if packing and unknown:  # the comparison can miss a leak through a recurrent state in bf16
            problem = f"has layers ({unknown[0]}) that can't keep packed sequences apart."
            raise PackingError(self._name, problem, "Use another model.")
        test = partial(self._test_attention, packing=packing)
        attention = get_attention(self._model)
        fault = self._find_fault(test)
        if not fault:
            return
        with torch.compiler.set_stance("force_eager"):
            if self._use.is_compiled and not self._find_fault(test):
                raise KernelError(self._name, f"{fault} when it's compiled.")
        problem = f"{fault} with {attention.removeprefix('raylm_')} attention"
        fallback = self._find_fallback(test)
        remedy = "Use another model."
        if self._precision != "fp32":
            remedy = f"If {self._precision} is too coarse for it, set {self._use.role.fp32_setting}."
        if fallback is None and packing:
            raise PackingError(self._name, f"can't keep packed sequences apart: it {problem}.", remedy)
        if fallback is None:
            raise ModelError(self._name, f"{problem}.", remedy)
        setting = fallback.removeprefix("raylm_")
        if self._use.config.attention != "auto":
            raise ModelError(self._name, f"{problem}.", f"Set attention={setting}.")
        logger.warning("%s %s, so it uses %s attention instead", self._name, problem, setting)
        set_attention(self._model, fallback)

    def can_share_prefixes(self) -> bool:
        """Returns whether a prefix tree has the same hidden states as each of its sequences alone."""
        if find_model_obstacle(self._model, self._use.max_seq_len or 0):
            return False
        fault = self._find_fault(self._test_prefix_tree)
        if fault:
            logger.info("%s %s when prefixes are shared, so it computes each sequence in full", self._name, fault)
        return not fault

    def _measure_logits(self, sequence: np.ndarray) -> _OwnPass:
        """Sets the model's `LogitTransform` from its own forward pass.

        Hooks plant known values in the first two positions, so the result doesn't depend on the weights: a small logit
        shows the scale, before or after the output layer, and an infinite one shows the cap.
        """
        model = self._model
        recorded: list[Tensor] = []

        def plant_states(backbone: nn.Module, inputs: tuple[Tensor, ...], output: "ModelOutput") -> None:
            recorded.append(output.last_hidden_state[0].clone())
            output.last_hidden_state[0, 0].fill_(1)

        def plant_logits(head: nn.Module, inputs: tuple[Tensor, ...], logits: Tensor) -> Tensor:
            logits = logits.float()
            logits[0, 0].fill_(_SMALL_LOGIT * float(inputs[0][0, 0, 0]))
            logits[0, 1].fill_(math.inf)
            return logits

        ids = torch.from_numpy(sequence).long()[None]
        self._expert_choices.set_tokens(ids, torch.arange(len(sequence))[None])
        head = model.get_output_embeddings()
        with get_backbone(model).register_forward_hook(plant_states), head.register_forward_hook(plant_logits):
            logits = model(input_ids=ids.to(self._device), use_cache=False).logits[0]
        if not recorded:
            raise NotImplementedError("its forward pass bypasses its decoder")
        scale = float(logits[0].max()) / _SMALL_LOGIT
        cap = float(logits[1].max())
        model.logit_transform = LogitTransform(scale, cap if math.isfinite(cap) else None)
        states = recorded[0] * scale
        return _OwnPass(states, logits[2:], compute_logits(states[2:], get_output_layer(model)))

    def _test_attention(self, *, packing: bool) -> bool:
        compute = self._compute_packed if packing else self._compute_separately
        return _is_close(compute(self._sequences), self._expected, self._tolerance) and self._test_window()

    def _test_window(self) -> bool:
        """Returns whether attention respects a sliding window that real sequences can exceed, but the probe's can't.

        A shortened window makes a trained model far more sensitive to rounding, so an error only counts if it's large
        compared with the window's effect.
        """
        if not PROBE_WINDOW < get_window(self._model) < (self._use.max_seq_len or math.inf):
            return True
        with use_window(self._model, PROBE_WINDOW), torch.compiler.set_stance("force_eager"):
            states = self._compute_separately(self._sequences).float()
            with self._module.use_reference():
                expected = self._compute_separately(self._sequences).float()
        effect = (expected - self._expected).norm()
        return _is_close(states, expected, self._tolerance) or bool((states - expected).norm() < effect / 2)

    def _test_prefix_tree(self) -> bool:
        trunk = self._draw_tokens(30)
        sequences = [trunk, *(np.append(trunk[:fork], self._draw_tokens(15)) for fork in (10, 23))]
        with torch.compiler.set_stance("force_eager"):
            expected = self._compute_packed(sequences)
            return _is_close(self._compute_packed(sequences, as_tree=True), expected, self._tolerance)

    def _find_fallback(self, test: Callable[[], bool]) -> str | None:
        for fallback in list_attention_fallbacks(self._model):
            # Without force_eager, blocks would be compiled for each implementation.
            with use_attention(self._model, fallback), torch.compiler.set_stance("force_eager"):
                if not self._find_fault(test):
                    return fallback
        return None

    def _find_fault(self, test: Callable[[], bool]) -> str:
        """Returns what goes wrong in a test, or an empty string if it passes."""
        try:
            with self._probing():
                return "" if test() else "gives wrong outputs"
        except Exception as error:
            if _is_fatal(error):
                raise
            fault = f"fails ({_describe(error)})"
            if self._use.is_sharded:  # other ranks may be waiting for this one's weights, so it can't start over
                raise KernelError(self._name, f"{fault} on a test batch.") from error
            logger.debug("the probe failed", exc_info=True)
            return fault

    @contextmanager
    def _probing(self) -> Iterator[None]:
        was_training = self._module.training
        self._module.eval()
        try:
            with (
                torch.no_grad(),
                self._cast(),
                self._module.reuse_experts(self._expert_choices),
            ):
                yield
        finally:
            self._module.train(was_training)

    def _cast(self) -> AbstractContextManager[None]:
        if self._is_widened:
            return compute_in(self._precision, self._model, self._device)
        return autocast(self._precision, self._device)

    def _compute_packed(self, sequences: Sequence[np.ndarray], *, as_tree: bool = False) -> Tensor:
        """Returns every token's hidden state from one pass, (tokens, hidden_size)."""
        batch = collate(sequences, [np.ones(len(ids), bool) for ids in sequences], as_tree=as_tree).to(self._device)
        hidden = self._module.compute_hidden_states(self._model, batch)
        return select_states(hidden, batch, torch.arange(batch.num_tokens, device=self._device))

    def _compute_separately(self, sequences: Sequence[np.ndarray]) -> Tensor:
        return torch.cat([self._compute_packed([ids]) for ids in sequences])

    def _draw_tokens(self, length: int) -> np.ndarray:
        return self._rng.integers(0, self._model.config.get_text_config().vocab_size, length).astype(np.int32)


def find_model_obstacle(model: "PreTrainedModel", max_seq_len: int) -> str:
    """Returns what keeps a model from sharing prefixes, or an empty string. It doesn't run the model, which must
    belong to a LossModule."""
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    mixers = find_mixers(model.get_decoder())
    has_unknown_layers = not all(map(is_prepared, mixers)) if mixers else "linear_attention" in layer_types
    if has_unknown_layers:  # a test could miss their error in bf16
        return "this model's recurrent layers"
    if get_attention(model) not in WITH_PREFIXES:
        return f"attention={get_attention(model)}"
    if depends_on_batch(model.config, max_seq_len):
        return "RoPE scaling that depends on the sequence length"
    return ""


def _is_fatal(error: Exception) -> bool:
    """Returns whether an error is about the device, so that another attention implementation is no way out."""
    fatal_classes = (MemoryError, torch.OutOfMemoryError, torch.AcceleratorError, torch.distributed.DistError)
    return isinstance(error, fatal_classes) or bool(_FATAL.search(str(error)))


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {first_line(error).rstrip('.')}"


def _is_close(actual: Tensor, expected: Tensor, tolerance: float) -> bool:
    if actual.shape != expected.shape:
        return False
    actual = actual.float()
    expected = expected.float()
    return bool((actual - expected).abs().max() <= tolerance * expected.abs().max().clamp(min=1.0))
