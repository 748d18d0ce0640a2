"""Attention over packed sequences: each token attends only to tokens of its own sequence.

A micro-batch is one packed sequence: all tokens, and the boundaries of the sequences in it (`cu_seq_lens`, as in
flash-attention). `segments` runs PyTorch's SDPA on one sequence at a time. It needs no mask and computes no products
across boundaries. On a CPU, this is faster than one large product with a mask, because 1,024 packed tokens are about
seven conversations of Alpaca's length. The cost is a Python call per sequence and layer. On CPUs, layers with plain
attention use spans.py instead.

Models pass different arguments to their attention function. `segments` raises an error for unknown arguments, because
ignoring them would change the output.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.nn import functional
from torch.nn.functional import scaled_dot_product_attention

from raylm.errors import ModelError
from raylm.models.attention.prefixes import AttentionFunction, accept_trees, compute_boundaries
from raylm.models.attention.spans import Spans
from raylm.models.attention.ulysses import attend_by_heads
from raylm.utils.device import raise_recompile_limit
from raylm.utils.kernels import find_package_problem, has_package

SEGMENTS = "raylm_segments"
VARLEN = "raylm_varlen"
FLASH = ("flash_attention_2", "flash_attention_3", "flash_attention_4")
MASKED = ("sdpa", "eager", "flex_attention")
"""Implementations for which Transformers builds a mask from the positions."""
WITH_PREFIXES = (SEGMENTS, VARLEN, *FLASH)
"""Transformers' names for the implementations that support shared prefixes (prefixes.py)."""

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttentionSpec:
    """Requirements of an attention implementation.

    Attributes:
        not_on_cpu: Why it does not train on CPUs; empty if it does.
        is_flash: Whether it uses the kernels of flash-attention, which support only bf16 and fp16.
        package: The package with its kernels; empty if they are part of PyTorch.
        module: The name under which that package is imported.
        capability: Minimum compute capability of the GPU.
    """

    not_on_cpu: str = ""
    is_flash: bool = False
    package: str = ""
    module: str = ""
    capability: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AttentionTraits:
    """Properties of the model and the run that decide which implementations work.

    Attributes:
        unsupported: Implementations that the model's class does not support.
        head_dim: Size of the largest attention head.
        dropout: Dropout of attention probabilities.
        precision: Precision of a training step.
    """

    unsupported: frozenset[str] = frozenset()
    head_dim: int | None = None
    dropout: float = 0.0
    precision: str = "bf16"


CUDA_KERNELS = "its kernels are CUDA-only"
ATTENTIONS = {
    "segments": AttentionSpec(),
    "sdpa": AttentionSpec(),
    "eager": AttentionSpec(),
    "flex_attention": AttentionSpec(not_on_cpu="PyTorch's FlexAttention has no backward pass on CPUs", capability=8),
    "varlen": AttentionSpec(not_on_cpu=CUDA_KERNELS, is_flash=True, capability=8),
    "flash_attention_2": AttentionSpec(
        not_on_cpu=CUDA_KERNELS, is_flash=True, package="flash-attn", module="flash_attn", capability=8
    ),
    "flash_attention_3": AttentionSpec(
        not_on_cpu=CUDA_KERNELS, is_flash=True, package="flash-attn-3", module="flash_attn_interface", capability=9
    ),
    "flash_attention_4": AttentionSpec(
        not_on_cpu=CUDA_KERNELS, is_flash=True, package="flash-attn-4", module="flash_attn.cute", capability=9
    ),
}
BY_SPEED = ("flash_attention_3", "flash_attention_2", "varlen", "segments", "sdpa")
"""Order in which `auto` tries implementations. If none works, it uses `eager`, which supports every model.
flash_attention_4 is a beta version and flex_attention needs compiling, so both are only used by name."""
FLEX_MIN_HEAD_DIM = 16
"""Limit of the kernels in PyTorch 2.13."""
FLASH_MAX_HEAD_DIM = 256
"""Limit of all versions of flash-attention."""


def check_attention(name: str, *, on_gpu: bool) -> None:
    """Raises ModelError if there is no GPU and the implementation does not train on CPUs."""
    spec = ATTENTIONS.get(name)
    if spec is not None and spec.not_on_cpu and not on_gpu:
        raise ModelError(f"attention={name}", f"needs a CUDA device: {spec.not_on_cpu}.", "Set attention=auto.")


def resolve_attention(name: str, device: torch.device, traits: AttentionTraits | None = None) -> str:
    """Returns Transformers' name for the implementation that `model.attention` selects.

    Raises:
        ModelError: The implementation cannot run.
    """
    traits = traits or AttentionTraits()
    if name == "auto":
        name = _select_fastest(device, traits)
    check_attention(name, on_gpu=device.type == "cuda")
    remedy = "Set attention=auto."
    if missing := _find_missing_requirement(name, device, traits):
        raise ModelError(f"attention={name}", f"needs {missing}.", remedy)
    spec = ATTENTIONS[name]
    if spec.package and (missing := find_package_problem(spec.package, spec.module)):
        if spec.package == "flash-attn" and not has_package(spec.package):  # suggest_extra's command can't compile it
            remedy = "Install the `flash-attn` extra (see docs/installation.md), or set attention=auto."
        raise ModelError(f"attention={name}", f"needs {missing}.", remedy)
    logger.debug("attention: %s", name)
    if name == "flex_attention":  # after 8 variants of masks and lengths, PyTorch would run it without its kernel
        raise_recompile_limit()
    if name == "segments":
        return register_segments()
    if name == "varlen":
        return register_varlen()
    if name in FLASH:
        return register_flash(name)
    return name


def _select_fastest(device: torch.device, traits: AttentionTraits) -> str:
    for name in BY_SPEED:
        if _find_missing_requirement(name, device, traits):
            continue
        spec = ATTENTIONS[name]
        if not spec.package or not (missing := find_package_problem(spec.package, spec.module)):
            return name
        if has_package(spec.package):
            logger.warning("attention=auto is skipping %s: it needs %s.", name, missing)
    return "eager"


def _find_missing_requirement(name: str, device: torch.device, traits: AttentionTraits) -> str:
    """Returns what an implementation needs from the device or the model and lacks, or an empty string."""
    spec = ATTENTIONS[name]
    if spec.not_on_cpu and device.type != "cuda":
        return "a CUDA device"
    if spec.capability and torch.cuda.get_device_capability(device)[0] < spec.capability:
        return f"a GPU with compute capability {spec.capability}.0"
    if spec.is_flash and traits.precision == "fp32":
        return "bf16 or fp16 (training.precision)"
    if name in traits.unsupported:
        return "a model class that supports it"
    if name == "flex_attention" and traits.head_dim is not None and traits.head_dim < FLEX_MIN_HEAD_DIM:
        return f"a head dimension of at least {FLEX_MIN_HEAD_DIM}"
    if spec.is_flash and traits.head_dim is not None and traits.head_dim > FLASH_MAX_HEAD_DIM:
        return f"a head dimension of at most {FLASH_MAX_HEAD_DIM}"
    if name == "varlen" and traits.head_dim is not None and traits.head_dim % 8:
        return "a head dimension that is a multiple of 8"
    if name in ("varlen", "flex_attention") and traits.dropout:
        return "a model without attention dropout"
    return ""


def build_packed_arguments(
    seq_lengths: Tensor, implementation: str, device: torch.device, group: ProcessGroup | None = None
) -> dict[str, Tensor | int | ProcessGroup]:
    """Returns additional arguments for the forward pass of a Transformers model with packed sequences.

    sdpa, eager and flex_attention need none: they build a mask from position_ids, which restart at 0 in each sequence.

    Args:
        seq_lengths: (s,) int64, on the CPU.
        group: Process group for sequence parallelism, whose other ranks have the other tokens.
    """
    if implementation in MASKED:
        return {}
    # The kernels of flash-attention read the boundaries on the GPU.
    boundary_device = torch.device("cpu") if implementation == SEGMENTS else device
    boundaries = compute_boundaries(seq_lengths.tolist(), boundary_device)
    arguments: dict[str, Tensor | int | ProcessGroup] = {"cu_seq_lens_q": boundaries}
    if implementation == SEGMENTS:
        # Without the maximum length, for which torch.compile would compile each block again.
        return arguments if group is None else arguments | {"group": group}
    longest = int(seq_lengths.max())
    return arguments | {"cu_seq_lens_k": boundaries, "max_length_q": longest, "max_length_k": longest}


HARMLESS_ARGUMENTS = frozenset(
    {
        *("position_ids", "use_cache", "max_length_q", "max_length_k"),
        *("output_attentions", "output_hidden_states", "output_router_logits", "return_dict"),
    }
)
"""Arguments that models pass to their attention function and that do not change its output."""
_SPAN_ARGUMENTS = frozenset({"cu_seq_lens_q", "tree_layout", "dropout", "scaling", "sliding_window", "is_causal"})


def segments_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    cu_seq_lens_q: Tensor | None = None,
    cu_seq_lens_k: Tensor | None = None,
    dropout: float = 0.0,
    scaling: float | None = None,
    sliding_window: int | None = None,
    s_aux: Tensor | None = None,
    softcap: float | None = None,
    is_causal: bool | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Computes causal attention separately for each of the packed sequences, with the interface of Transformers.

    Args:
        query: (1, heads, tokens, head_dim).
        key: (1, kv_heads, keys, head_dim).
        value: (1, kv_heads, keys, head_dim).
        cu_seq_lens_q: (s + 1,) boundaries of the sequences. None: all tokens are one sequence.
        cu_seq_lens_k: (s + 1,) their boundaries among the keys, if some have more keys than queries (prefixes.py).
        s_aux: (heads,) attention sinks (GPT-OSS), the score of an additional key without a value.
        softcap: The scores are softcap x tanh(scores / softcap) (Gemma 2).

    Returns:
        The attention output, (1, tokens, heads, head_dim).

    Raises:
        NotImplementedError: For masks, bidirectional attention and unknown arguments.
    """
    _check_arguments("segments", module, query, attention_mask, is_causal, kwargs)
    lengths = [query.shape[2]] if cu_seq_lens_q is None else cu_seq_lens_q.diff().tolist()
    key_lengths = lengths if cu_seq_lens_k is None else cu_seq_lens_k.diff().tolist()
    # The backward pass of `split` joins the gradients once. With slices, each sequence would get a full-length one.
    queries = query.split(lengths, dim=2)
    keys = key.split(key_lengths, dim=2)
    values = value.split(key_lengths, dim=2)
    outputs = [
        _attend_causally(seq_query, seq_key, seq_value, dropout, scaling, sliding_window, softcap, s_aux)
        for seq_query, seq_key, seq_value in zip(queries, keys, values, strict=True)
    ]
    return torch.cat([output.transpose(1, 2) for output in outputs], dim=1).contiguous(), None


def _attend_causally(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    dropout: float,
    scaling: float | None,
    window: int | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Computes causal attention for one sequence. With more keys than queries, the queries belong to the last keys."""
    num_keys = key.shape[2]
    mask = None
    is_windowed = window is not None and num_keys > window
    needs_scores = softcap is not None or sinks is not None
    if is_windowed or num_keys > query.shape[2] or needs_scores:
        num_prefix_keys = num_keys - query.shape[2]
        mask = torch.ones(query.shape[2], num_keys, dtype=torch.bool, device=query.device).tril(num_prefix_keys)
        if window is not None and is_windowed:
            mask = mask.triu(num_prefix_keys - window + 1)
        if needs_scores:
            return _attend_with_explicit_scores(query, key, value, mask, dropout, scaling, softcap, sinks)
    if query.is_cuda and query.shape[1] != key.shape[1] and not _can_use_flash_kernel(query, value, mask):
        # On GPUs, the only other kernel for grouped heads stores the scores of all pairs of tokens.
        key = _repeat_heads(key, query.shape[1])
        value = _repeat_heads(value, query.shape[1])
    return scaled_dot_product_attention(
        query,
        key,
        value,
        attn_mask=mask,
        dropout_p=dropout,
        is_causal=mask is None,
        scale=scaling,
        enable_gqa=query.shape[1] != key.shape[1],
    )


def _can_use_flash_kernel(query: Tensor, value: Tensor, mask: Tensor | None) -> bool:
    """Returns whether SDPA can use its flash-attention kernel for these tensors on a GPU."""
    has_16_bits = query.dtype != torch.float32 or torch.is_autocast_enabled("cuda")
    has_supported_heads = query.shape[-1] == value.shape[-1] <= FLASH_MAX_HEAD_DIM
    return (
        mask is None and has_16_bits and has_supported_heads and torch.cuda.get_device_capability(query.device)[0] >= 8
    )


def _repeat_heads(states: Tensor, num_heads: int) -> Tensor:
    """Returns keys or values with one head for each head of the queries."""
    return states.repeat_interleave(num_heads // states.shape[1], dim=1)


def _attend_with_explicit_scores(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: Tensor,
    dropout: float,
    scaling: float | None,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Computes attention with soft-capping or sinks, which SDPA does not support. Stores the scores of one sequence."""
    key = _repeat_heads(key, query.shape[1])
    value = _repeat_heads(value, query.shape[1])
    if scaling is None:
        scaling = query.shape[-1] ** -0.5
    scores = query @ key.transpose(2, 3) * scaling
    if softcap is not None:
        scores = torch.tanh(scores / softcap) * softcap
    scores = scores.masked_fill(~mask, -torch.inf)
    if sinks is not None:
        scores = torch.cat([scores, sinks.to(scores.dtype).view(1, -1, 1, 1).expand(*scores.shape[:3], 1)], dim=-1)
    probabilities = scores.softmax(-1, torch.float32)[..., : key.shape[2]]
    return functional.dropout(probabilities, dropout).to(value.dtype) @ value


def varlen_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    cu_seq_lens_q: Tensor | None = None,
    cu_seq_lens_k: Tensor | None = None,
    max_length_q: int = 0,
    max_length_k: int = 0,
    dropout: float = 0.0,
    scaling: float | None = None,
    sliding_window: int | None = None,
    is_causal: bool | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Like segments_attention, but with a single call to PyTorch's built-in flash-attention kernels.

    Soft-capping, attention sinks and dropout are not supported.

    Args:
        cu_seq_lens_q: Boundaries among the queries, int32 on the GPU.
        cu_seq_lens_k: Boundaries among the keys, int32 on the GPU.
        max_length_q: Upper bound for a sequence's number of queries.
        max_length_k: Upper bound for its number of keys.
    """
    from torch.nn.attention.varlen import varlen_attn

    kwargs |= {"dropout": dropout or None}
    _check_arguments("varlen", module, query, attention_mask, is_causal, kwargs)
    tokens = query.shape[2]
    dtype = query.dtype
    if cu_seq_lens_q is None:
        cu_seq_lens_q = torch.tensor([0, tokens], dtype=torch.int32, device=query.device)
        cu_seq_lens_k = cu_seq_lens_q
        max_length_q = tokens
        max_length_k = tokens
    if dtype == torch.float32:  # norms of queries and keys, and rotary positions, can return fp32
        dtype = torch.get_autocast_dtype(query.device.type)
    # The kernel needs one head size, but DeepSeek's values are smaller than its keys. Zeros don't change the result.
    head_dim = max(query.shape[-1], value.shape[-1])
    parts = [_pad_heads(states[0].transpose(0, 1).to(dtype), head_dim) for states in (query, key, value)]
    output = varlen_attn(
        *parts,
        cu_seq_lens_q,
        cu_seq_lens_k,
        max_length_q,
        max_length_k,
        scale=query.shape[-1] ** -0.5 if scaling is None else scaling,
        window_size=(-1 if sliding_window is None else sliding_window - 1, 0),
        enable_gqa=query.shape[1] != key.shape[1],
    )
    return output[None, ..., : value.shape[-1]], None


def _pad_heads(states: Tensor, head_dim: int) -> Tensor:
    missing = head_dim - states.shape[-1]
    return functional.pad(states, (0, missing)) if missing else states


def _check_arguments(
    name: str,
    module: torch.nn.Module,
    query: Tensor,
    mask: Tensor | None,
    is_causal: bool | None,
    kwargs: Mapping[str, Any],
) -> None:
    """Raises NotImplementedError for masks, bidirectional attention and unknown arguments."""
    unknown = sorted(key for key, value in kwargs.items() if value is not None and key not in HARMLESS_ARGUMENTS)
    if is_causal is False or (is_causal is None and not getattr(module, "is_causal", True)):
        unknown.append("is_causal=False")
    if mask is not None or query.shape[0] != 1:
        unknown.append("attention_mask")
    if unknown:
        raise NotImplementedError(f"{name} attention doesn't support {', '.join(unknown)}")


def _accept_spans(attention: AttentionFunction) -> AttentionFunction:
    """Returns `attention` with an optional argument `spans`, which takes its place in the layers that it supports."""

    def attend(
        module: torch.nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attention_mask: Tensor | None,
        *,
        spans: Spans | None = None,
        **kwargs: Any,
    ) -> tuple[Tensor, None]:
        if spans is None or query.shape[-1] != value.shape[-1] or not _is_plain(kwargs, spans.longest_sequence):
            return attention(module, query, key, value, attention_mask, **kwargs)
        _check_arguments("segments", module, query, attention_mask, kwargs.get("is_causal"), {})
        return spans.attend(query, key, value, scale=kwargs.get("scaling")), None

    return attend


def _is_plain(arguments: Mapping[str, Any], longest_sequence: int) -> bool:
    """Returns whether each token attends to all earlier ones of its sequence, with an unchanged softmax."""
    names = {name for name, argument in arguments.items() if argument is not None} - HARMLESS_ARGUMENTS
    window = arguments.get("sliding_window") or longest_sequence
    return names <= _SPAN_ARGUMENTS and window >= longest_sequence and not arguments.get("dropout")


def register_varlen() -> str:
    """Registers `varlen` with Transformers, and returns its name there."""
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    ALL_ATTENTION_FUNCTIONS.register(VARLEN, accept_trees(varlen_attention))
    return VARLEN


def register_flash(name: str) -> str:
    """Adds shared prefixes to a Transformers flash attention implementation. Returns its name, which selects the
    kernels."""
    from transformers.integrations.flash_attention import flash_attention_forward
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    ALL_ATTENTION_FUNCTIONS.register(name, accept_trees(flash_attention_forward))
    return name


def register_segments() -> str:
    """Registers `segments` with Transformers, and returns its name there."""
    from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

    def attend(
        *args: torch.nn.Module | Tensor | None, group: ProcessGroup | None = None, **kwargs: Any
    ) -> tuple[Tensor, None]:
        if group is None:
            return segments_attention(*args, **kwargs)
        return attend_by_heads(segments_attention, group, *args, **kwargs)

    ALL_ATTENTION_FUNCTIONS.register(SEGMENTS, torch.compiler.disable(_accept_spans(accept_trees(attend))))
    return SEGMENTS
