"""Estimates the GPU time of a Llama 3 8B micro-batch from counted FLOPs and bytes. Nothing is timed.

    python benchmarks/gpu_estimate.py

A forward and backward pass over 2,048 tokens runs on tensors that have shapes but no values, with gradient
checkpointing unless a row says otherwise. Large matmuls cost their FLOPs, and every other operator costs the bytes that
it reads and writes. Only the 32 decoder blocks count, without attention scores, kernel launches, or FSDP's copies and
communication.

raylm's side is the model that its planner builds. The other side is a bf16 model with PEFT's defaults and Liger's
RMSNorm, SwiGLU and RoPE. Fused kernels don't run on a CPU, so on both sides, stand-ins count each of their inputs and
outputs once. The last line of stdout is one JSON object.
"""

import json
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.autograd.function import FunctionCtx
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AttentionInterface, LlamaConfig, LlamaForCausalLM
from transformers.models.llama import modeling_llama

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.models.precision import select_autocast_matrices
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.training.planning.estimator import build_meta_module
from raylm.utils.device import autocast

LLAMA_8B = {"hidden_size": 4096, "intermediate_size": 14336, "num_attention_heads": 32, "num_key_value_heads": 8}
NUM_BLOCKS = 32
NUM_TOKENS = 2048
LORA_RANK = 16
GPUS = {"H100": (700e12, 2.8e12), "RTX 4090": (150e12, 0.9e12)}
"""Assumed FLOP/s of bf16 matmuls, and bytes/s of memory."""
FREE_OPERATORS = ("empty", "detach", "_unsafe_view", "prim.")


@dataclass(slots=True)
class Cost:
    """The FLOPs of large matmuls, and the memory traffic of all other operators."""

    flops: int = 0
    moved_bytes: int = 0

    def estimate_seconds(self, gpu: str) -> float:
        """Returns the time on one of GPUS, with no overlap between operators."""
        flops_per_second, bytes_per_second = GPUS[gpu]
        return self.flops / flops_per_second + self.moved_bytes / bytes_per_second


class CountingMode(TorchDispatchMode):
    """Adds every operator to a cost."""

    def __init__(self, cost: Cost) -> None:
        super().__init__()
        self._cost = cost

    def __torch_dispatch__(self, func: Any, types: Sequence[type], args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten.mm.default and min(*args[0].shape, *args[1].shape) > LORA_RANK:
            self._cost.flops += 2 * args[0].numel() * args[1].shape[1]
        elif not func.is_view and not any(word in str(func) for word in FREE_OPERATORS):
            tensors = [leaf for leaf in tree_leaves((args, result)) if isinstance(leaf, Tensor)]
            self._cost.moved_bytes += sum(tensor.nbytes for tensor in tensors)
        return result


class Kernel(torch.autograd.Function):
    """Stands in for a fused kernel whose output looks like its first input."""

    @staticmethod
    def forward(ctx: FunctionCtx, cost: Cost, traffic: tuple[int, int], *inputs: Tensor) -> Tensor:
        """traffic: how many tensors of that size the forward and the backward pass read or write."""
        cost.moved_bytes += traffic[0] * inputs[0].nbytes
        ctx.cost = cost
        ctx.backward_bytes = traffic[1] * inputs[0].nbytes
        ctx.save_for_backward(*inputs)
        return torch.empty_like(inputs[0])

    @staticmethod
    def backward(ctx: FunctionCtx, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Returns an empty gradient for each input."""
        ctx.cost.moved_bytes += ctx.backward_bytes
        return None, None, *map(torch.empty_like, ctx.saved_tensors)


def count_raylm(
    num_blocks: int,
    *,
    method: str,
    fsdp: bool = False,
    fast_layers: bool = True,
    recomputes: bool = True,
    sizes: Mapping[str, int] = LLAMA_8B,
) -> Cost:
    """Returns the cost of a micro-batch in raylm. fsdp: the blocks' matrices arrive in bf16, as FSDP gathers them."""
    with tempfile.TemporaryDirectory() as folder:
        describe_llama(num_blocks, sizes).save_pretrained(folder)
        training = {"method": method, "gradient_checkpointing": recomputes, "fast_layers": fast_layers}
        settings = {"model.path": folder, "data.train": "unused.json", "training": training}
        config = load_config(TrainConfig, settings, [f"lora.rank={LORA_RANK}"] if method == "lora" else [])
        module, _ = build_meta_module(config, "bf16")
    if fsdp:
        for matrix in select_autocast_matrices(get_decoder_blocks(module.model)):
            matrix.data = matrix.data.bfloat16()
    cost = Cost()

    def normalize(states: Tensor, shape: torch.Size, weight: Tensor, epsilon: float) -> Tensor:
        # PyTorch computes the weight's gradient in a second kernel, which reads two tensors again.
        return Kernel.apply(cost, (2, 5 if weight.requires_grad else 3), states, weight)

    with mock.patch.object(nn.functional, "rms_norm", normalize):
        run_micro_batch(unwrap_model(module.model), cost)
    return cost


def count_liger(num_blocks: int, *, method: str) -> Cost:
    """Returns the cost of a micro-batch in a bf16 model with Liger's kernels."""
    with torch.device("meta"):
        model = LlamaForCausalLM(describe_llama(num_blocks)).bfloat16()
        model.gradient_checkpointing_enable({"use_reentrant": False})
        if method == "lora":
            get_peft_model(model, LoraConfig(r=LORA_RANK, target_modules="all-linear"))
    cost = Cost()

    def normalize(norm: nn.Module, states: Tensor) -> Tensor:
        return Kernel.apply(cost, (2, 3), states, norm.weight)

    def run_mlp(mlp: nn.Module, states: Tensor) -> Tensor:
        return mlp.down_proj(Kernel.apply(cost, (3, 5), mlp.gate_proj(states), mlp.up_proj(states)))

    def rotate(query: Tensor, key: Tensor, *tables: Tensor) -> tuple[Tensor, Tensor]:
        return Kernel.apply(cost, (2, 2), query), Kernel.apply(cost, (2, 2), key)

    with (
        mock.patch.object(modeling_llama.LlamaRMSNorm, "forward", normalize),
        mock.patch.object(modeling_llama.LlamaMLP, "forward", run_mlp),
        mock.patch.object(modeling_llama, "apply_rotary_pos_emb", rotate),
    ):
        run_micro_batch(model, cost)
    return cost


def describe_llama(num_blocks: int, sizes: Mapping[str, int] = LLAMA_8B) -> LlamaConfig:
    """Returns the config of a model whose blocks have these sizes."""
    return LlamaConfig(num_hidden_layers=num_blocks, dtype="bfloat16", **sizes)


def run_micro_batch(model: LlamaForCausalLM, cost: Cost) -> None:
    """Adds a meta model's forward and backward pass to `cost`. Uses fake CPU tensors, which support autocast."""

    def attend(_: nn.Module, query: Tensor, key: Tensor, value: Tensor, *args: object, **kwargs: object) -> object:
        return Kernel.apply(cost, (0, 0), query.bfloat16(), key.bfloat16(), value).transpose(1, 2), None

    AttentionInterface.register("uncounted", attend)
    model.set_attn_implementation("uncounted")
    model.train()
    with FakeTensorMode(allow_non_fake_inputs=True):
        for layer in model.modules():
            for name, weight in list(layer.named_parameters(recurse=False)):
                setattr(layer, name, nn.Parameter(torch.empty(weight.shape, dtype=weight.dtype), weight.requires_grad))
            for name, buffer in list(layer.named_buffers(recurse=False)):
                setattr(layer, name, torch.empty(buffer.shape))
        input_ids = torch.zeros(1, NUM_TOKENS, dtype=torch.int64)
        with CountingMode(cost):
            with autocast("bf16", torch.device("cpu")):
                hidden = model.model(input_ids=input_ids, use_cache=False).last_hidden_state
            hidden.backward(torch.empty_like(hidden))


def count_blocks(count: Callable[[int], Cost]) -> Cost:
    """Returns the cost of all blocks, from the difference between models with two blocks and with one."""
    one = count(1)
    two = count(2)
    return Cost(NUM_BLOCKS * (two.flops - one.flops), NUM_BLOCKS * (two.moved_bytes - one.moved_bytes))


def main() -> None:
    """Prints each setup's counts and estimated times."""
    setups: dict[str, dict[str, dict[str, bool]]] = {
        "lora": {
            "raylm": {},
            "raylm, `fast_layers=false`": {"fast_layers": False},
            "raylm, `gradient_checkpointing=false`": {"recomputes": False},
        },
        "full": {
            "raylm with FSDP": {"fsdp": True},
            "raylm with FSDP, `fast_layers=false`": {"fsdp": True, "fast_layers": False},
            "raylm unsharded": {},
        },
    }
    result = {}
    for method, variants in setups.items():
        liger = count_blocks(partial(count_liger, method=method))
        costs = {"bf16 with Liger": liger}
        for name, options in variants.items():
            costs[name] = count_blocks(partial(count_raylm, method=method, **options))
        for name, cost in costs.items():
            result[f"{method}: {name}"] = {
                "TFLOP": round(cost.flops / 1e12),
                "GB moved": round(cost.moved_bytes / 1e9),
                **{f"estimated ms, {gpu}": round(1e3 * cost.estimate_seconds(gpu)) for gpu in GPUS},
                "relative to Liger, H100": round(cost.estimate_seconds("H100") / liger.estimate_seconds("H100"), 3),
            }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
