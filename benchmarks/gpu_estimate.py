"""Estimates the GPU time of a Llama 3 8B micro-batch from counted FLOPs and bytes. Nothing is timed.

    python benchmarks/gpu_estimate.py

A forward and backward pass over 2,048 tokens runs on tensors that have shapes but no values. Large matmuls cost their
FLOPs, and every other operator costs the bytes that it reads and writes. Only the 32 decoder blocks count, without
attention scores, kernel launches, or the copies and communication of sharding.

raylm's side is the model that its planner builds, with the strategy and gradient checkpointing that it chooses for
50,000 conversations like Alpaca's: LoRA on one H100, and full fine-tuning on eight. Compiled rows count the kernels
that Inductor schedules for a CPU, which may be fused differently on a GPU.

The other side is a bf16 model with Liger's RMSNorm, SwiGLU and RoPE, and with PEFT's defaults or fused adapters modeled
on Unsloth's. Fused kernels don't run on a CPU, so on both sides, stand-ins count each of their inputs and outputs once.
The last line of stdout is one JSON object.
"""

import json
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from functorch.compile import make_boxed_func
from peft import LoraConfig, get_peft_model
from peft.tuners import lora
from torch import Tensor, nn
from torch._inductor import compile_fx
from torch._inductor import config as inductor_config
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.autograd.function import FunctionCtx
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import AttentionInterface, LlamaConfig, LlamaForCausalLM
from transformers.models.llama import modeling_llama

sys.path.insert(0, str(Path(__file__).parents[1]))

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.models.precision import select_autocast_matrices
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.training.planning.estimator import build_meta_module
from raylm.training.planning.search import LayoutEstimate, search_layouts
from raylm.utils.device import autocast
from tests.support.machines import H100, MODELS, describe_machines, describe_run, describe_workload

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

    flops: float = 0
    moved_bytes: float = 0

    def add_product(self, left: Sequence[int], right: Sequence[int], *, accumulates: bool) -> bool:
        """Adds a bf16 matmul of these shapes and returns True, unless it's as narrow as an adapter."""
        if min(*left, *right) <= LORA_RANK:
            return False
        self.flops += 2 * left[0] * left[1] * right[1]
        self.moved_bytes += 2 * left[0] * right[1] if accumulates else 0
        return True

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
        accumulates = func is torch.ops.aten.addmm_.default
        is_product = accumulates or func is torch.ops.aten.mm.default
        if is_product and self._cost.add_product(args[-2].shape, args[-1].shape, accumulates=accumulates):
            return result
        if not func.is_view and not any(word in str(func) for word in FREE_OPERATORS):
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


class FusedAdapter(torch.autograd.Function):
    """A LoRA layer whose frozen matmul accumulates into the adapter's result, in both directions."""

    @staticmethod
    def forward(ctx: FunctionCtx, states: Tensor, frozen: Tensor, down: Tensor, up: Tensor) -> Tensor:
        """states: (tokens, inputs). The adapter's scale costs next to nothing, and is left out."""
        down = down.bfloat16()
        up = up.bfloat16()
        narrow = states @ down.T
        ctx.save_for_backward(states, narrow, frozen, down, up)
        return (narrow @ up.T).addmm_(states, frozen.T)

    @staticmethod
    def backward(ctx: FunctionCtx, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """Returns the gradients of the input and the adapter."""
        states, narrow, frozen, down, up = ctx.saved_tensors
        narrow_gradient = gradient @ up
        states_gradient = (narrow_gradient @ down).addmm_(gradient, frozen)
        return states_gradient, None, narrow_gradient.T @ states, gradient.T @ narrow


class Scheduled(BaseException):
    """Stops Inductor before it generates code. Inductor would wrap an ordinary exception."""


def count_raylm(
    *,
    method: str,
    checkpointing: bool | int,
    is_sharded: bool = False,
    fast_layers: bool = True,
    sizes: Mapping[str, int] = LLAMA_8B,
) -> Cost:
    """Returns an average block's cost in raylm."""

    def count(num_blocks: int) -> Cost:
        training = {"method": method, "gradient_checkpointing": checkpointing, "fast_layers": fast_layers}
        return count_raylm_model(build_raylm(describe_llama(num_blocks, sizes), training, is_sharded=is_sharded))

    return count_block(count, period=max(1, checkpointing))


def build_raylm(model_config: LlamaConfig, training: Mapping[str, Any], *, is_sharded: bool) -> LlamaForCausalLM:
    """Returns a run's model without weights. If it's sharded, ZeRO-3 and FSDP gather the blocks' matrices in bf16."""
    with tempfile.TemporaryDirectory() as folder:
        model_config.save_pretrained(folder)
        settings = {"model.path": folder, "data.train": "unused.json", "training": training}
        config = load_config(TrainConfig, settings, [f"lora.rank={LORA_RANK}"] if training["method"] == "lora" else [])
        module, _ = build_meta_module(config, "bf16")
    if is_sharded and not config.method.merges:
        for matrix in select_autocast_matrices(get_decoder_blocks(module.model)):
            matrix.data = matrix.data.bfloat16()
    return unwrap_model(module.model)


def count_raylm_model(model: LlamaForCausalLM) -> Cost:
    """Returns the cost of a micro-batch in a model from `build_raylm`."""
    cost = Cost()

    def normalize(states: Tensor, shape: torch.Size, weight: Tensor, epsilon: float) -> Tensor:
        # PyTorch computes the weight's gradient in a second kernel, which reads two tensors again.
        return Kernel.apply(cost, (2, 5 if weight.requires_grad else 3), states, weight)

    with mock.patch.object(nn.functional, "rms_norm", normalize):
        run_micro_batch(model, cost)
    return cost


def count_compiled(*, method: str, is_sharded: bool) -> Cost:
    """Returns a compiled block's cost without gradient checkpointing. Its tensors are allocated, but never touched."""
    model = build_raylm(describe_llama(1), {"method": method, "gradient_checkpointing": False}, is_sharded=is_sharded)
    model.set_attn_implementation("sdpa")
    block = get_decoder_blocks(model)[0].to_empty(device="cpu").train()
    cost = Cost()

    def count_kernels(nodes: Sequence[Any]) -> None:
        for node in nodes:
            operator = str(getattr(node.node, "op_overload", ""))
            if "attention" in operator or type(node.node).__name__ == "MultiOutput":
                continue
            if operator.startswith(("aten.mm.", "aten.addmm.")):
                left, right = ([int(size) for size in matrix.get_size()] for matrix in node.node.inputs[-2:])
                if cost.add_product(left, right, accumulates="addmm" in operator):
                    continue
            cost.moved_bytes += node.get_read_write_buffers_sizes()
        raise Scheduled

    def schedule(graph: torch.fx.GraphModule, inputs: Sequence[Tensor], **options: Any) -> Callable[..., Any]:
        outputs = [node and node.meta["val"] for node in graph.graph.output_node().args[0]]
        with suppress(Scheduled), inductor_config.patch(_post_fusion_custom_pass=count_kernels):
            compile_fx.compile_fx_inner(graph, inputs, **options)

        def allocate(*_: Tensor) -> list[Tensor | None]:
            return [
                like if like is None else torch.empty_strided(like.shape, like.stride(), dtype=like.dtype)
                for like in outputs
            ]

        return make_boxed_func(allocate)

    states = torch.empty(1, NUM_TOKENS, model.config.hidden_size, requires_grad=True)
    tables = tuple(torch.empty(1, NUM_TOKENS, model.config.head_dim, dtype=torch.bfloat16) for _ in range(2))
    backend = partial(compile_fx.compile_fx, inner_compile=schedule)
    torch.compiler.reset()
    with torch.compiler.config.patch(force_disable_caches=True):
        with autocast("bf16", torch.device("cpu")):
            output = torch.compile(block.forward, backend=backend, fullgraph=True)(states, position_embeddings=tables)
        output.backward(torch.empty_like(output))
    return cost


def count_liger(num_blocks: int, *, method: str, recomputes: bool, fuses_adapters: bool = False) -> Cost:
    """Returns the cost of a micro-batch in a bf16 model with Liger's kernels."""
    with torch.device("meta"):
        model = LlamaForCausalLM(describe_llama(num_blocks)).bfloat16()
        if recomputes:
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

    def run_adapter(layer: lora.Linear, states: Tensor) -> Tensor:
        weights = (layer.base_layer.weight, layer.lora_A["default"].weight, layer.lora_B["default"].weight)
        return FusedAdapter.apply(states.flatten(0, 1), *weights).unsqueeze(0)

    with (
        mock.patch.object(lora.Linear, "forward", run_adapter) if fuses_adapters else nullcontext(),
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


def count_block(count: Callable[[int], Cost], *, period: int = 1) -> Cost:
    """Returns an average block's cost, from the difference that `period` more blocks make to a model."""
    fewer = count(1)
    more = count(1 + period)
    return Cost((more.flops - fewer.flops) / period, (more.moved_bytes - fewer.moved_bytes) / period)


def get_checkpointing(estimate: LayoutEstimate) -> bool | int:
    """Returns what `gradient_checkpointing=auto` means in a plan for GPUs."""
    return True if estimate.lighter_checkpointing is None else estimate.lighter_checkpointing


def count_plans(method: str, num_gpus: int, variants: Mapping[str, Sequence[str]]) -> dict[str, Cost]:
    """Plans a run on H100s with each variant's settings, and returns a block's cost by a description of the plan."""
    costs = {}
    count = cache(count_raylm)
    for name, settings in variants.items():
        with tempfile.TemporaryDirectory() as folder:
            config = describe_run(MODELS["Llama 8B"], Path(folder), f"method={method}", *settings)
            estimate = search_layouts(config, describe_workload(config), describe_machines(H100, num_gpus))
        checkpointing = get_checkpointing(estimate)
        options = {"method": method, "is_sharded": estimate.config.shards_weights}
        name = f"{name} ({estimate.memory.name}, checkpointing {str(checkpointing).lower()})"
        costs[name] = count(checkpointing=checkpointing, **options)
        if not checkpointing and estimate.config.strategy != "deepspeed":  # DeepSpeed runs can't compile
            costs[f"{name}, compiled"] = count_compiled(**options)
    return costs


def describe_costs(method: str, costs: Mapping[str, Cost]) -> dict[str, dict[str, float]]:
    """Returns the table's rows for all blocks. The first cost is the peer that the others are compared with."""
    peer = next(iter(costs.values()))
    return {
        f"{method}: {name}": {
            "TFLOP": round(NUM_BLOCKS * cost.flops / 1e12),
            "GB moved": round(NUM_BLOCKS * cost.moved_bytes / 1e9),
            **{f"estimated ms, {gpu}": round(1e3 * NUM_BLOCKS * cost.estimate_seconds(gpu)) for gpu in GPUS},
            "speed / the method's first row, H100": round(
                peer.estimate_seconds("H100") / cost.estimate_seconds("H100"), 3
            ),
        }
        for name, cost in costs.items()
    }


def main() -> None:
    """Prints each setup's counts and estimated times."""
    liger_lora = partial(count_liger, method="lora")
    lora_costs = {
        "Liger with fused adapters, not recomputing": count_block(
            partial(liger_lora, recomputes=False, fuses_adapters=True)
        ),
        "Liger, recomputing": count_block(partial(liger_lora, recomputes=True)),
        **count_plans("lora", 1, {"raylm's default": []}),
        "raylm, recomputing": count_raylm(method="lora", checkpointing=True),
        "raylm, recomputing, `fast_layers=false`": count_raylm(method="lora", checkpointing=True, fast_layers=False),
    }
    full_costs = {
        "Liger, recomputing": count_block(partial(count_liger, method="full", recomputes=True)),
        "Liger, not recomputing": count_block(partial(count_liger, method="full", recomputes=False)),
        **count_plans("full", 8, {"raylm's default": [], "raylm with FSDP": ["strategy=fsdp"]}),
        "raylm sharded, recomputing": count_raylm(method="full", checkpointing=True, is_sharded=True),
        "raylm unsharded, recomputing": count_raylm(method="full", checkpointing=True),
    }
    print(json.dumps(describe_costs("lora", lora_costs) | describe_costs("full", full_costs)))


if __name__ == "__main__":
    main()
