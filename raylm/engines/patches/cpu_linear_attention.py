"""Two fixes for vLLM 0.32's linear attention on CPUs, as in Qwen 3.5 and Qwen 3 Next. cpu.py applies them.

Its convolution kernel checks the strides of its input. A single token counts as contiguous whatever its stride, so it
keeps the stride of the wider projection that it was cut from, and a one-token prompt stops the engine
(vllm/model_executor/layers/mamba/ops/cpu/gdn_attention.py, `_causal_conv1d_fwd_cpu`).

Its kernels only take bfloat16, so a float32 engine stops at its first request ("CPU GDN attention requires BF16"). We
give bfloat16 to just the convolution and the recurrence. The projections, which hold a fine-tune's update, stay in
float32.

Remove a fix when vLLM passes tests/serving/test_hybrid_models.py without it, on a CPU with AVX512-BF16.
"""

import inspect
from collections.abc import Callable
from functools import wraps

import torch

Kernel = Callable[..., torch.Tensor]


def patch_linear_attention() -> None:
    """Applies both fixes. Call it before vLLM builds the model."""
    from vllm import _custom_ops as ops
    from vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn import QwenGatedDeltaNetAttention as Layer
    from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention

    ops.causal_conv1d_fwd_cpu = _accept_single_token(ops.causal_conv1d_fwd_cpu)
    gdn_attention.cpu_gdn_attention_core = _compute_in_bf16(gdn_attention.cpu_gdn_attention_core)
    Layer.__init__ = _create_bf16_weights(Layer.__init__)
    Layer.get_state_dtype = _keep_bf16_window(Layer.get_state_dtype)


def _accept_single_token(convolve: Kernel) -> Kernel:
    def convolve_with_strides(x: torch.Tensor, *args: object, **options: object) -> torch.Tensor:
        if x.shape[-1] == 1:  # (channels, tokens)
            x = x.mT.clone(memory_format=torch.contiguous_format).mT
        return convolve(x, *args, **options)

    return convolve_with_strides


def _compute_in_bf16(attend: Callable[..., None]) -> Callable[..., None]:
    def attend_in_bf16(qkv: torch.Tensor, b: torch.Tensor, a: torch.Tensor, output: torch.Tensor, name: object) -> None:
        result = output.bfloat16()
        attend(qkv.bfloat16(), b.bfloat16(), a.bfloat16(), result, name)
        output.copy_(result)

    # PyTorch reads the operator's schema from the signature.
    attend_in_bf16.__signature__ = inspect.signature(attend, eval_str=True)  # type: ignore[attr-defined]
    return attend_in_bf16


def _create_bf16_weights(initialize: Callable[..., None]) -> Callable[..., None]:
    @wraps(initialize)
    def initialize_in_bf16(layer: torch.nn.Module, *args: object, **options: object) -> None:
        initialize(layer, *args, **options)
        for weight in map(layer.get_parameter, ("conv1d.weight", "dt_bias")):
            weight.data = weight.data.bfloat16()

    return initialize_in_bf16


def _keep_bf16_window(get_dtypes: Callable[..., tuple[torch.dtype, ...]]) -> Callable[..., tuple[torch.dtype, ...]]:
    """A layer has two states: the convolution's window, and the recurrent state, which is always in float32."""
    return lambda layer: (torch.bfloat16, *get_dtypes(layer)[1:])
