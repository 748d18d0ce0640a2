"""Maps setting names to dtypes, and detects native device support."""

import os

import torch

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}
_LIMITS_WITHOUT_BF16 = ("SSE41", "AVX", "AVX2", "AVX2_VNNI", "AVX2_VNNI_2", "AVX512_CORE", "AVX512_CORE_VNNI")
"""Values of ONEDNN_MAX_CPU_ISA that exclude AVX512-BF16 and AMX."""


def has_native_bf16(device: torch.device) -> bool:
    """Returns whether the device multiplies bfloat16 natively: GPUs since 2020, and CPUs with AMX or AVX512-BF16.

    Other CPUs convert every element, so bf16 products are several times slower than fp32 products. So does a CPU whose
    instructions are limited by the variable ONEDNN_MAX_CPU_ISA, because oneDNN computes these products for PyTorch.
    """
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    if os.environ.get("ONEDNN_MAX_CPU_ISA", "").upper() in _LIMITS_WITHOUT_BF16:
        return False
    capabilities = torch.cpu.get_capabilities()
    return bool(capabilities.get("amx_tile") or capabilities.get("avx512_bf16"))


def get_matmul_dtype(hidden_states: torch.Tensor) -> torch.dtype:
    """Returns the autocast dtype, if enabled. The meta device has no autocast, so plans use the CPU's setting."""
    device_type = "cpu" if hidden_states.is_meta else hidden_states.device.type
    if torch.is_autocast_enabled(device_type):
        return torch.get_autocast_dtype(device_type)
    return hidden_states.dtype
