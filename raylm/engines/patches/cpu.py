"""Seven fixes for vLLM 0.32's CPU engine. Its workers import this module before they load the model.

vLLM uses Intel's matrix unit (AMX) for bfloat16 if the CPU has it. Linux enables AMX only for a process that
requests it; other processes die of an illegal instruction. oneDNN requests it for its first large matrix product, but
with a small model the attention kernel uses AMX earlier.

To check drafted tokens, vLLM repeats each request's temperature, top_k and top_p for each of its tokens. Unless the
values are int64, its CPU kernel writes them to a copy of the output that is discarded. Tokens are then sampled with
uninitialized temperatures, without an error (vllm/utils/cpu_triton_utils.py, `_expand_kernel_impl`).

A step without drafted tokens, such as the first step of every request, still applies top_k to their empty logits. If no
request sets top_p, the engine dies there (vllm/v1/sample/ops/topk_topp_sampler.py, `apply_top_k_only`).

A prompt can be split across engine steps. vLLM samples a token in each of them, discards all but the last, and rewinds
the generator of a request with a seed. CPU generators cannot be rewound, so the engine stops with "CPU Generator does
not use offset" (vllm/v1/worker/gpu_model_runner.py, `_bookkeeping_sync`). Without chunked prefill this would not
happen, but vLLM does not officially support disabling it.

With AMX, vLLM multiplies 8-bit weights with a kernel for 16-bit inputs, even in an engine that computes in float32,
which then does not start (vllm/model_executor/kernels/linear/scaled_mm/cpu.py, `CPUInt8ScaledMMLinearKernel`).

The kernel for rotary embeddings assumes that a token's heads are in one row. LFM2 gives them a dimension of their own,
so the wrong vectors are rotated, and the model answers poorly without an error (vllm/_custom_ops.py,
`rotary_embedding`).

Mamba 2 layers, as in Granite 4 and Falcon H1, promise the prefix cache their state from the middle of a step. The CPU
kernel only returns the last state, so a prompt longer than a cache block stops the engine. Without that promise, vLLM
ends the step at the block's border (vllm/model_executor/layers/mamba/mamba_mixer2.py, `get_kv_cache_spec`).

Remove a fix when vLLM passes tests/engines/patches/test_cpu.py and tests/serving/test_hybrid_models.py without it.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import torch

from raylm.engines.patches.cpu_linear_attention import patch_linear_attention
from raylm.engines.versions import has_vllm_0_36
from raylm.utils.device import warm_up_vector_math

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import GrammarOutput
    from vllm.v1.worker.gpu_model_runner import GPUModelRunner


Output = TypeVar("Output")
KernelCheck = Callable[[int, int, torch.dtype], bool]
LogitsFilter = Callable[[torch.Tensor, torch.Tensor | None, torch.Tensor | None], torch.Tensor]


class CpuWorkerExtension:
    """The extension that vLLM mixes into its worker class. Importing it applies the fixes."""


def expand_batch_to_tokens(
    x: torch.Tensor, cu_num_tokens: torch.Tensor, num_tokens: int, replace_from: int = 0, replace_to: int = 0
) -> torch.Tensor:
    """Repeats each value of `x` for each token of its request, with `replace_to` in place of `replace_from`.

    Args:
        x: (requests,), any type.
        cu_num_tokens: (requests,), cumulative numbers of tokens.

    Returns:
        The repeated values, (num_tokens,).
    """
    counts = torch.diff(cu_num_tokens, prepend=cu_num_tokens.new_zeros(1)).long()
    return torch.where(x == replace_from, replace_to, x).repeat_interleave(counts, output_size=num_tokens)


def skip_empty_logits(apply_top_k_top_p: LogitsFilter) -> LogitsFilter:
    """Returns a top_k and top_p filter that also accepts logits without rows."""

    def apply_unless_empty(logits: torch.Tensor, k: torch.Tensor | None, p: torch.Tensor | None) -> torch.Tensor:
        return apply_top_k_top_p(logits, k, p) if len(logits) else logits

    return apply_unless_empty


def enable_amx() -> None:
    """Requests AMX for this process and all its threads. Raises RuntimeError if the operating system refuses."""
    if torch.cpu._is_amx_tile_supported() and not torch.cpu._init_amx():
        raise RuntimeError("the operating system refused to enable AMX: set dtype=float32")


def skip_discarded_draws(sample_tokens: Callable[..., Output]) -> Callable[..., Output]:
    """Returns `GPUModelRunner.sample_tokens` without random draws for discarded tokens.

    A request with a seed then gets the same completion whether or not its prompt is split.
    """

    def sample_without_discarded(runner: "GPUModelRunner", grammar_output: "GrammarOutput | None") -> Output:
        generators = runner.input_batch.generators
        is_discarded = runner.discard_request_mask.np
        unused_generators = {index: generators.pop(index) for index in list(generators) if is_discarded[index]}
        try:
            return sample_tokens(runner, grammar_output)
        finally:
            generators.update(unused_generators)

    return sample_without_discarded


def exclude_float32(fits_kernel: KernelCheck) -> KernelCheck:
    """Returns a check that is false in a float32 engine, so that vLLM uses oneDNN's kernel, as on other CPUs.

    While vLLM loads a model, PyTorch's default dtype is the engine's dtype.
    """

    def fits_kernel_and_inputs(rows: int, columns: int, weight_dtype: torch.dtype) -> bool:
        return torch.get_default_dtype() != torch.float32 and fits_kernel(rows, columns, weight_dtype)

    return fits_kernel_and_inputs


def flatten_heads(rotate: Callable[..., None]) -> Callable[..., None]:
    """Returns an in-place `rotary_embedding` that also accepts queries and keys as (tokens, heads, head_size)."""

    def rotate_rows(
        positions: torch.Tensor, query: torch.Tensor, key: torch.Tensor | None, *args: object, **options: object
    ) -> None:
        if query.ndim != positions.ndim + 2:
            rotate(positions, query, key, *args, **options)
            return
        query_rows = query.flatten(positions.ndim)
        key_rows = None if key is None else key.flatten(positions.ndim)
        rotate(positions, query_rows, key_rows, *args, **options)
        for original, rows in ((query, query_rows), (key, key_rows)):
            if original is not None and rows is not None:
                original.copy_(rows.view_as(original))  # flattening a slice makes a copy

    return rotate_rows


def _apply_patches() -> None:
    from vllm import _custom_ops as ops

    enable_amx()
    warm_up_vector_math()
    ops.rotary_embedding = flatten_heads(ops.rotary_embedding)
    if has_vllm_0_36():  # it no longer has the modules below
        return
    from vllm.model_executor.kernels.linear.scaled_mm import cpu as int8_kernels
    from vllm.model_executor.layers.mamba.abstract import MambaBase
    from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2
    from vllm.v1.sample import rejection_sampler
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner
    from vllm.v1.worker.gpu_model_runner import GPUModelRunner

    rejection_sampler.expand_batch_to_tokens = expand_batch_to_tokens
    rejection_sampler.apply_top_k_top_p = skip_empty_logits(rejection_sampler.apply_top_k_top_p)
    CPUModelRunner.sample_tokens = skip_discarded_draws(GPUModelRunner.sample_tokens)
    int8_kernels.check_cpu_sgl_kernel = exclude_float32(int8_kernels.check_cpu_sgl_kernel)
    MambaMixer2.get_kv_cache_spec = MambaBase.get_kv_cache_spec
    patch_linear_attention()


_apply_patches()
