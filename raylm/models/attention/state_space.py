"""State-space and linear-attention layers ("mixers") over packed sequences.

A mixer's convolution and recurrence would carry information from one sequence to the next. Transformers computes both
in functions at the top of each model's file, and this module replaces those functions. The mixer itself runs once for
the whole micro-batch: ZeRO-3 gathers weights on every call of a module, so all ranks must make the same calls. This is
needed until every mixer respects sequence boundaries on all devices, which isn't so in Transformers 5.19.

The convolution gets zeros between the sequences. On GPUs, the delta rules run in flash-linear-attention's kernels,
which take the boundaries. Any other recurrence costs one call per sequence and layer. In a prefix tree, both continue
from each branch's prefix instead (branches.py).

CPUs have faster code for the convolution and the gated delta rule (delta_rule.py). The startup checks compare it with
Transformers' functions. Memory plans trace those functions too, which need about as much memory or more.

Transformers would also call an installed package's GPU kernels with CPU and meta tensors. Those get its reference code.
"""

import functools
import importlib
import inspect
import logging
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from raylm.errors import first_line
from raylm.models.attention.branches import Branches, ScanCall
from raylm.models.attention.delta_rule import DeltaRule
from raylm.models.versions import unwrap_kernel_layer
from raylm.utils.device import copy_to_device

logger = logging.getLogger(__name__)

CONVOLUTION = "causal_conv1d_fn"
_MAX_KERNEL_HEAD_DIM = 256
_DEFAULT_CHUNK_SIZE = 64
"""The tokens that a delta rule scans at once. Mamba 2 layers pass their own number."""


@dataclass(frozen=True, slots=True)
class _Recurrence:
    """One of Transformers' functions that scan over tokens.

    Attributes:
        inputs: Positions or keywords of the arguments that have a token dimension.
        dim: That dimension, in those arguments and in the output.
        final_state: The keyword that asks for the final state.
        initial_state: The keyword that takes an initial state, if there is one.
        kernel: Name of the equivalent function in `fla.ops`, if there is one.
        has_cpu_code: Whether DeltaRule is equivalent.
    """

    inputs: tuple[int | str, ...]
    dim: int
    final_state: str
    initial_state: str = ""
    kernel: str = ""
    has_cpu_code: bool = False


_DELTA_RULE = _Recurrence(
    (0, 1, 2, "g", "beta"), dim=1, final_state="output_final_state", initial_state="initial_state"
)
RECURRENCES = {
    "torch_chunk_gated_delta_rule": replace(_DELTA_RULE, kernel="chunk_gated_delta_rule", has_cpu_code=True),
    "chunk_kimi_delta_attention": replace(_DELTA_RULE, kernel="chunk_kda"),
    "mamba2_chunk_scan": _Recurrence(
        (0, 1, 3, 4), dim=1, final_state="return_final_states", initial_state="initial_states"
    ),
    "mamba_selective_scan": _Recurrence((0, 1, 3, 4, "z"), dim=2, final_state="return_last_state"),
}
REFERENCE_ONLY = (
    # These fuse a whole layer, ignoring boundaries and adapters. With the reference, the layer skips them.
    "mamba_inner_fn",
    "mamba2_split_conv1d_scan_combined",
    # These generate one token, which raylm does only for a few samples.
    "causal_conv1d_update",
    "mamba_selective_state_update",
    "mamba2_selective_state_update",
    "recurrent_kimi_delta_attention",
    "torch_recurrent_gated_delta_rule",
)


@dataclass(frozen=True)
class _Boundaries:
    """The sequences of a micro-batch, or the branches of its prefix tree.

    Attributes:
        seq_index: (tokens,) int64, the sequence of each token.
        paths: Each sequence's token positions, including its prefix.
        allows_kernels: Whether flash-linear-attention may be used.
        uses_cpu_code: Whether raylm's code for CPUs replaces Transformers' functions.
    """

    sequences: ScanCall
    seq_index: Tensor
    paths: Sequence[np.ndarray]
    branches: Branches | None
    allows_kernels: bool
    uses_cpu_code: bool

    @functools.cached_property
    def delta_rule(self) -> DeltaRule:
        return DeltaRule(self.paths)


_running: ContextVar["_PackedMixin | None"] = ContextVar("running_mixer", default=None)
"""Set while a mixer runs on a micro-batch. Not every model passes keyword arguments down to its functions."""


class _PackedMixin:
    """Announces the boundaries during a mixer's forward pass, including its recomputation in the backward pass. It's a
    base class rather than a hook, so copies of the layer have it too."""

    boundaries: _Boundaries | None = None
    has_used_boundaries = False

    @torch.compiler.disable
    def forward(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Runs the layer on packed hidden states of shape (1, tokens, hidden_size)."""
        from transformers import Cache

        is_generating = any(isinstance(argument, Cache) for argument in (*args, *kwargs.values()))
        has_same_tokens = self.boundaries and hidden_states.shape[:2] == (1, len(self.boundaries.seq_index))
        token = _running.set(self if has_same_tokens and not is_generating else None)
        try:
            output: Tensor = super().forward(hidden_states, *args, **kwargs)  # type: ignore[misc]
            return output
        finally:
            _running.reset(token)


def find_mixers(model: nn.Module) -> list[nn.Module]:
    """Returns the layers with a convolution over tokens, such as Mamba and Gated DeltaNet layers."""
    return [module for module in model.modules() if any(isinstance(child, nn.Conv1d) for child in module.children())]


def is_prepared(mixer: nn.Module) -> bool:
    """Returns whether `prepare_mixers` has recognized a mixer, so that it follows boundaries and prefix trees."""
    return isinstance(mixer, _PackedMixin)


def has_kept_sequences_apart(mixer: nn.Module) -> bool:
    """Returns whether a mixer that has run on a micro-batch used the functions that this module replaces."""
    return isinstance(mixer, _PackedMixin) and mixer.has_used_boundaries


def prepare_mixers(model: nn.Module) -> list[nn.Module]:
    """Makes a model's mixers run on any device and keep packed sequences apart, and returns them.

    Call `set_boundaries` before each forward pass. An input with a different number of tokens counts as one sequence.
    """
    mixers = []
    for mixer in find_mixers(model):
        layer_class = _get_layer_class(mixer)
        file = sys.modules[layer_class.__module__]
        if not (file.__name__.startswith("transformers.models.") and hasattr(file, CONVOLUTION)):
            continue
        mixers.append(mixer)
        _replace_functions(file)
        if not is_prepared(mixer):
            mixer.__class__ = type(layer_class.__name__, (_PackedMixin, type(mixer)), {})
    return mixers


def set_boundaries(
    mixers: Iterable[nn.Module],
    seq_lengths: Tensor,
    device: torch.device,
    *,
    paths: Sequence[np.ndarray] | None,
    allows_kernels: bool,
    is_reference: bool,
) -> None:
    """Tells mixers which sequences are packed into the next micro-batch.

    Args:
        seq_lengths: (sequences,), on the CPU. For a PrefixTree, its `branch_lengths`.
        paths: A PrefixTree's `paths`, or None if the sequences are independent.
        allows_kernels: Whether flash-linear-attention may be used on a GPU.
        is_reference: Whether to run Transformers' functions on a CPU too.
    """
    lengths = seq_lengths.tolist()
    boundaries = _Boundaries(
        sequences=ScanCall.build(lengths, device),
        seq_index=copy_to_device(torch.repeat_interleave(seq_lengths.long()), device),
        paths=paths or np.split(np.arange(sum(lengths)), np.cumsum(lengths)[:-1]),
        branches=Branches(lengths, paths, device) if paths else None,
        allows_kernels=allows_kernels,
        uses_cpu_code=device.type == "cpu" and not is_reference,
    )
    for mixer in mixers:
        mixer.boundaries = boundaries


def _get_layer_class(mixer: nn.Module) -> type[nn.Module]:
    """Returns the class that defines a mixer's own forward pass."""
    return next(base for base in type(mixer).__mro__ if "forward" in vars(base) and base is not _PackedMixin)


def _replace_functions(file: ModuleType) -> None:
    """Replaces the functions in a model's file. Outside a micro-batch, they compute what they did before."""
    for name in vars(file).keys() & {CONVOLUTION, *RECURRENCES, *REFERENCE_ONLY}:
        installed = unwrap_kernel_layer(getattr(file, name))
        if isinstance(installed, functools.partial):  # already replaced
            continue
        if name == CONVOLUTION:
            setattr(file, name, functools.update_wrapper(functools.partial(_convolve, installed), installed))
        elif name in RECURRENCES:
            scan = functools.partial(_scan, RECURRENCES[name], installed)
            setattr(file, name, functools.update_wrapper(scan, installed))
        else:
            setattr(file, name, inspect.unwrap(installed))


def _convolve(installed: Callable[..., Tensor], states: Tensor, weight: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Runs a causal convolution with a gap before each sequence, so that no window spans two of them.

    Args:
        installed: Transformers' function, which calls the package causal-conv1d if it's there.
        states: (1, channels, tokens).
        weight: (channels, width).
    """
    convolve = installed if states.is_cuda else inspect.unwrap(installed)
    mixer = _running.get()
    if mixer is None or (boundaries := mixer.boundaries) is None:
        return convolve(states, weight, *args, **kwargs)
    mixer.has_used_boundaries = True
    kwargs.pop("seq_idx", None)  # it describes the tokens without the gaps
    gap = (weight.shape[-1] - 1) * kwargs.get("dilation", 1)
    if boundaries.uses_cpu_code:
        spaced, positions = _insert_gaps(states.mT, boundaries, gap, dim=1)
        return _convolve_rows(spaced, weight, *args, **kwargs).index_select(1, positions - gap).mT
    spaced, positions = _insert_gaps(states, boundaries, gap, dim=2)
    return convolve(spaced, weight, *args, **kwargs).index_select(2, positions)


def _insert_gaps(states: Tensor, boundaries: _Boundaries, gap: int, *, dim: int) -> tuple[Tensor, Tensor]:
    """Returns `states` with `gap` more tokens before each sequence, and the original tokens' positions in it."""
    positions = torch.arange(states.shape[dim], device=states.device) + gap * (boundaries.seq_index + 1)
    shape = list(states.shape)
    shape[dim] += gap * len(boundaries.sequences.lengths)
    spaced = states.new_zeros(shape).index_copy_(dim, positions, states)
    if boundaries.branches:
        boundaries.branches.fill_gaps(spaced, states, gap, dim=dim)
    return spaced, positions


def _convolve_rows(
    rows: Tensor, weight: Tensor, bias: Tensor | None = None, activation: str | None = None, dilation: int = 1, **_: Any
) -> Tensor:
    """Convolves (1, tokens, channels) without padding. On a CPU, it's twice as fast as transposing for `conv1d`."""
    from transformers.activations import ACT2FN

    taps = weight.T.contiguous()
    length = rows.shape[1] - (len(taps) - 1) * dilation
    sums = rows[:, :length] * taps[0]
    for index in range(1, len(taps)):
        sums.addcmul_(rows.narrow(1, index * dilation, length), taps[index])
    if bias is not None:
        sums += bias
    output: Tensor = ACT2FN[activation](sums) if activation else sums
    return output.to(rows.dtype)


def _scan(recurrence: _Recurrence, installed: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Runs a recurrence whose state starts at zero in each sequence, and at each root of a tree.

    Args:
        installed: Transformers' function, which calls a package's kernel if it's there.
    """
    scan = installed if args[0].is_cuda else inspect.unwrap(installed)
    if recurrence.kernel:
        # The reference computes in fp32. Autocast would round its state, and it could no longer check the kernel.
        scan = torch.autocast("cuda" if args[0].is_cuda else "cpu", enabled=False)(inspect.unwrap(installed))
    mixer = _running.get()
    if mixer is None or (boundaries := mixer.boundaries) is None:
        return scan(*args, **kwargs)
    options: dict[int | str, Any] = dict(enumerate(args))
    options.update(kwargs.items())
    inputs = [options.pop(key) for key in recurrence.inputs]
    function = functools.partial(_scan_each, recurrence, scan, options)
    if recurrence.kernel and boundaries.allows_kernels and _fits_kernel(args[0]) and (operations := _import_fla()):
        function = functools.partial(_call_kernel, getattr(operations, recurrence.kernel), options)
    elif recurrence.has_cpu_code and boundaries.uses_cpu_code:
        return boundaries.delta_rule.scan(*inputs), None
    if boundaries.branches:
        chunk_size = kwargs.get("chunk_size", _DEFAULT_CHUNK_SIZE)
        can_resume = bool(recurrence.initial_state)
        output = boundaries.branches.scan(
            function, inputs, dim=recurrence.dim, chunk_size=chunk_size, can_resume=can_resume
        )
    else:
        output, _ = function(boundaries.sequences, inputs, [])
    # Delta rules always return a final state too, but only generation reads it.
    return (output, None) if recurrence.kernel or kwargs.get(recurrence.final_state) else output


def _scan_each(
    recurrence: _Recurrence,
    scan: Callable[..., Any],
    options: Mapping[int | str, Any],
    call: ScanCall,
    inputs: Sequence[Tensor],
    initial_states: Sequence[Tensor],
) -> tuple[Tensor, Sequence[Tensor]]:
    """A ScanFunction that calls Transformers' function for each sequence. `options` are its other arguments."""
    outputs = []
    final_states = []
    for index, parts in enumerate(zip(*(tensor.split(call.lengths, recurrence.dim) for tensor in inputs), strict=True)):
        arguments = {**options, **dict(zip(recurrence.inputs, parts, strict=True))}
        arguments[recurrence.final_state] = call.returns_states
        if initial_states:
            arguments[recurrence.initial_state] = initial_states[index]
        positional = [arguments[key] for key in sorted(key for key in arguments if isinstance(key, int))]
        result = scan(*positional, **{key: value for key, value in arguments.items() if isinstance(key, str)})
        outputs.append(result[0] if isinstance(result, tuple) else result)
        if call.returns_states:
            final_states.append(result[1])
    return torch.cat(outputs, recurrence.dim), final_states


def _call_kernel(
    kernel: Callable[..., Any],
    options: Mapping[int | str, Any],
    call: ScanCall,
    inputs: Sequence[Tensor],
    initial_states: Sequence[Tensor],
) -> tuple[Tensor, Sequence[Tensor]]:
    """A ScanFunction that calls a delta rule of flash-linear-attention once for all sequences."""
    query, key, value, decay, beta = inputs
    try:
        output, final_states = kernel(
            query,
            key,
            value,
            g=decay,
            beta=beta,
            initial_state=torch.cat(list(initial_states)) if initial_states else None,
            output_final_state=call.returns_states,
            use_qk_l2norm_in_kernel=options["use_qk_l2norm_in_kernel"],
            cu_seqlens=call.cu_seqlens,
            cu_seqlens_cpu=call.cu_seqlens_cpu,
        )
    except Exception as error:  # keeps its type: gradient checkpointing and the out-of-memory advice depend on it
        error.add_note("flash-linear-attention's kernel failed. With attention=segments, raylm doesn't use it.")
        raise
    return output, final_states.split(1) if call.returns_states else []


def _fits_kernel(query: Tensor) -> bool:
    return query.is_cuda and query.dtype != torch.float32 and query.shape[-1] <= _MAX_KERNEL_HEAD_DIM


@functools.cache
def _import_fla() -> ModuleType | None:
    """Returns flash-linear-attention's operations. Warns once and returns None if they can't be imported."""
    # On an H100, fla-core 0.6 would compile some kernels with nvcc. Remove this once that's opt-in.
    os.environ.setdefault("FLA_TILELANG", "0")
    try:
        return importlib.import_module("fla.ops")
    except Exception as error:  # packages with kernels raise OSError, RuntimeError and others
        logger.warning(
            "Linear attention uses Transformers' reference code, which is many times slower, because the package "
            "fla-core can't be imported (%s). It's part of raylm's `gpu` extra.",
            first_line(error),
        )
        return None
