"""Counts what a training step moves and multiplies, without a GPU: shapes of Llama 3.1 8B, no values.

    python benchmarks/gpu/traffic.py [--micro-batches 4] [--kernels]

Matrix products are limited by the arithmetic units of a GPU, everything else by its memory. The program prints the time
of both on an H100 for one micro-batch of 4,096 tokens, at assumed rates, without overlap and attention scores. It is an
estimate that shows where time goes, not a measurement. --kernels: also print the operators that move the most.
"""

import argparse
import sys
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.gpu.pretended import GPU, pretended_gpu  # before everything that asks PyTorch for a GPU

# isort: split
import numpy as np
import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.flop_counter import FlopCounterMode
from transformers import LlamaConfig, LlamaForCausalLM

import raylm.models.attention.packed as attention
import raylm.objectives.module as module_file
from raylm.data.batching.batch import collate
from raylm.training.step import accumulate_gradients
from raylm.training.strategies.base import Strategy

FLOPS, BYTES = 700e12, 2.8e12
"""Assumed rates of an H100 a second: of bf16 products, and of its memory."""
SKIPPED = ("aten.mm", "aten.addmm", "aten.bmm", "aten.empty", "aten.detach", "aten._unsafe_view", "prim.device")


class Moved(TorchDispatchMode):
    """Counts the bytes that operators read and write. Matrix products are not counted, and views move none."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes: Counter[str] = Counter()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not func.is_view and not str(func).startswith(SKIPPED):
            tensors = [one for one in tree_leaves((args, kwargs, result)) if isinstance(one, torch.Tensor)]
            self.bytes[str(func)] += sum(one.numel() * one.itemsize for one in tensors)
        return result


def main() -> None:
    """Counts the forward and backward passes of a step."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--micro-batches", type=int, default=4)
    parser.add_argument("--kernels", action="store_true")
    options = parser.parse_args()
    shape = {"hidden_size": 4096, "intermediate_size": 14336, "num_attention_heads": 32, "num_key_value_heads": 8}
    config = LlamaConfig(vocab_size=128256, num_hidden_layers=32, **shape)
    batch = collate([np.zeros(4096, np.int32)], [np.ones(4096, bool)])
    name = attention.register_segments()
    with (
        pretended_gpu(tensors=False),
        mock.patch.object(FakeTensorMode, "avoid_device_init", True),
        mock.patch.object(module_file, "build_packed_arguments", return_value={}),
        mock.patch.object(attention, "scaled_dot_product_attention", lambda q, k, v, **_: q + (k.sum() + v.sum())),
        FakeTensorMode(allow_non_fake_inputs=True),
    ):
        with GPU:
            model = LlamaForCausalLM._from_config(config, dtype=torch.float32, attn_implementation=name)
        module = module_file.LossModule(model).train()
        strategy = Strategy(module, lambda trained: torch.optim.SGD([p for _, p in trained]), GPU)
        with FlopCounterMode(display=False) as products, Moved() as moved:
            accumulate_gradients(strategy, [batch] * options.micro_batches, units=1, precision="bf16")
    flops = products.get_total_flops() / options.micro_batches
    total = moved.bytes.total() / options.micro_batches
    compute_s = flops / FLOPS
    memory_s = total / BYTES
    print(f"matrix products  {flops / 1e12:6.0f} TFLOP  {1e3 * compute_s:5.0f} ms")
    print(f"everything else  {total / 1e9:6.0f} GB     {1e3 * memory_s:5.0f} ms")
    print(f"share of the matrix products: {compute_s / (compute_s + memory_s):.2f}")
    for operator, size in moved.bytes.most_common(12 if options.kernels else 0):
        print(f"{size / options.micro_batches / 1e9:8.1f} GB  {operator}")


if __name__ == "__main__":
    main()
