"""Two fixes for vLLM 0.32's LoRA kernels for CPUs, applied when a worker imports this module.

In a batch with adapters, a token without one has the adapter index -1, which the kernels read as the last slot. So a
request to the base model would silently use the weights in that slot.

For the output layer, vLLM passes one adapter index per request. If a request needs prompt log-probabilities, the layer
gets one row per prompt token. In a batch with other requests the shapes then do not match, and the engine stops. raylm
serves no output-layer adapters (models/lora/files.py), so their part is always zero and is skipped.

vLLM imports a worker extension before it builds the model. A call to the running worker would be too late for a
compiled model. Remove a fix when `test_vllm_still_needs_the_corrections` fails for it.
"""

from collections.abc import Callable

import torch
from vllm.lora.punica_wrapper import punica_cpu

import raylm.engines.patches.cpu  # noqa: F401  (vLLM accepts one extension; speculation with adapters needs both)

Kernel = Callable[..., None]


class CpuLoraWorkerExtension:
    """The extension that vLLM mixes into its worker class. Importing it applies the fixes."""


def zero_base_rows(kernel: Kernel, get_adapter_indices: Callable[..., torch.Tensor]) -> Kernel:
    """Returns the kernel of the first LoRA product, with zeros in rows without an adapter.

    Args:
        get_adapter_indices: Returns the adapter index of each row, from the kernel's arguments after the output.
    """

    def run_kernel(
        inputs: torch.Tensor, weights: torch.Tensor, output: torch.Tensor, *args: torch.Tensor | float
    ) -> None:
        kernel(inputs, weights, output, *args)
        output.masked_fill_((get_adapter_indices(*args) < 0)[:, None], 0)

    return run_kernel


def _get_sgmv_indices(
    _starts: torch.Tensor, lengths: torch.Tensor, adapters: torch.Tensor, *_: torch.Tensor | float
) -> torch.Tensor:
    return torch.repeat_interleave(adapters, lengths)


def _get_bgmv_indices(adapters: torch.Tensor, *_: torch.Tensor | float) -> torch.Tensor:
    return adapters


punica_cpu.sgmv_shrink = zero_base_rows(punica_cpu.sgmv_shrink, _get_sgmv_indices)
punica_cpu.bgmv_shrink = zero_base_rows(punica_cpu.bgmv_shrink, _get_bgmv_indices)
punica_cpu.PunicaWrapperCPU.add_lora_logits = lambda *_, **__: None
