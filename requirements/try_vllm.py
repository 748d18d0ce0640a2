"""Runs one of vLLM's CPU kernels, to find out whether they work with this processor and this build of PyTorch."""

import torch
from vllm.platforms import current_platform

current_platform.import_kernels()  # only warns if it fails
torch.ops._C.silu_and_mul(torch.empty(1, 64), torch.ones(1, 128))
