"""Fills the GPU until it's stopped, apart from some memory: `python -m benchmarks.gpu.occupy FREE_GIB`."""

import signal
import sys

import torch

if __name__ == "__main__":
    if torch.cuda.is_available():
        surplus = torch.cuda.mem_get_info()[0] - round(float(sys.argv[1]) * 2**30)
        filler = torch.empty(max(0, surplus), dtype=torch.uint8, device="cuda")
    print("ready", flush=True)
    signal.pause()
