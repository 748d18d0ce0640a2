"""Data types: names in settings, and native support by the device."""

import torch

DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


def has_native_bf16(device: torch.device) -> bool:
    """Returns whether the device multiplies bfloat16 natively: GPUs since 2020, and CPUs with AMX or AVX512-BF16.

    Other CPUs convert every element, so bf16 products are several times slower than fp32 products.
    """
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    return bool(torch.cpu._is_amx_tile_supported() or torch.cpu._is_avx512_bf16_supported())
