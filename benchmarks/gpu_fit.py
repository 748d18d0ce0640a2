"""Plans default runs without a GPU. Shows workers, strategy, micro-batch size, peak per GPU and estimated busy share.

    python benchmarks/gpu_fit.py ["Qwen3 8B" ...]

The data is 50,000 conversations like Alpaca's. Each cell has the workers, the strategy, the micro-batch size, the
planned peak per GPU, and the estimated share of a step in which the GPUs compute. The peak comes from an exact trace,
so it checks the estimate behind the choice. `raylm plan` prints that estimate, which can be higher.

A micro-batch takes the longest of its GPU time (counted as in gpu_estimate.py, on Llama blocks of the model's size),
12 µs for each kernel launch, and its communication. That assumes full overlap, so the shares are upper bounds. In each
micro-batch, a sharded run gathers its weights twice and reduces its gradients once, in bf16: 6 bytes per trained
parameter. DDP's all-reduce sends its fp32 gradients twice per step. The last line of stdout is one JSON object.
"""

import json
import sys
import tempfile
import time
from collections import Counter
from functools import cache
from itertools import product
from pathlib import Path

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[1]))

from benchmarks.gpu_estimate import GPUS, NUM_TOKENS, Cost, count_raylm, get_checkpointing
from raylm.config.train import TrainConfig
from raylm.training.data.workload import Workload
from raylm.training.planning.advice import advise_settings, list_overrides
from raylm.training.planning.search import LayoutEstimate, search_layouts
from tests.support.machines import (
    A100,
    H100,
    MODELS,
    RTX_4090,
    T4,
    describe_machines,
    describe_run,
    describe_workload,
    plan_step_tokens,
    trace_exactly,
)

METHODS = ("qlora", "lora", "lisa", "full")
MACHINES = {
    "T4": describe_machines(T4, 1, host_gib=12),
    "RTX 4090": describe_machines(RTX_4090, 1, host_gib=64),
    "2 RTX 4090": describe_machines(RTX_4090, 2, host_gib=128),
    "H100": describe_machines(H100, 1, host_gib=200),
    "8 H100": describe_machines(H100, 8),
    "16 H100": describe_machines(H100, 8, 8),
}
SPEEDS = {**GPUS, "T4": (40e12, 0.25e12)}
LINK_SPEEDS = {"T4": 8e9, "RTX 4090": 15e9, "H100": 350e9, "network": 12.5e9}
"""Assumed bytes/s between GPUs: PCIe or NVLink within a node, and 100 Gbit/s between nodes."""
BLOCK_LAUNCH_S = 224 * 12e-6
"""Counted for a Llama block with LoRA and gradient checkpointing."""
NUM_STEPS = 8


@cache
def count_token_cost(model: str, method: str, *, checkpointing: bool | int, is_sharded: bool) -> tuple[Cost, int]:
    """Returns what one token costs in the decoder and the output layer, and the number of blocks."""
    shape = MODELS[model].get("text_config", MODELS[model])
    sizes = {name: shape[name] for name in ("hidden_size", "num_attention_heads", "num_key_value_heads", "head_dim")}
    sizes["intermediate_size"] = shape["intermediate_size"] * (4 if "num_local_experts" in shape else 1)
    block = count_raylm(method=method, is_sharded=is_sharded, checkpointing=checkpointing, sizes=sizes)
    num_blocks = shape["num_hidden_layers"]
    logits = 0.7 * shape["vocab_size"]
    flops = num_blocks * block.flops / NUM_TOKENS + 4 * logits * shape["hidden_size"]
    return Cost(flops, num_blocks * block.moved_bytes / NUM_TOKENS + 30 * logits), num_blocks


def estimate_busy_share(model: str, estimate: LayoutEstimate, workload: Workload) -> float:
    """Plans some steps as the workers would, and returns the share of their time in which the GPUs compute."""
    method = "full" if estimate.config.training.method == "full" else "lora"
    cost, num_blocks = count_token_cost(
        model, method, checkpointing=get_checkpointing(estimate), is_sharded=estimate.config.shards_weights
    )
    flops_per_second, bytes_per_second = SPEEDS[estimate.machines.gpu.name]
    token_s = cost.flops / flops_per_second + cost.moved_bytes / bytes_per_second
    compute_s = plan_step_tokens(estimate, workload, NUM_STEPS) * token_s
    sending_s = estimate_sending_time(estimate, len(compute_s) / NUM_STEPS)
    shortest_s = max(num_blocks * BLOCK_LAUNCH_S, sending_s)
    return compute_s.mean(1).sum() / np.maximum(compute_s.max(1), shortest_s).sum()


def estimate_sending_time(estimate: LayoutEstimate, micro_batches_per_step: float) -> float:
    """Returns the seconds of communication for an average micro-batch."""
    parameters = list(estimate.estimator.module.parameters())
    num_trained = sum(parameter.numel() for parameter in parameters if parameter.requires_grad)
    workers = estimate.memory.workers
    if estimate.config.shards_weights:
        gathered_bytes = 2 * sum(parameter.numel() for parameter in parameters)
        if estimate.config.method.quantized:
            gathered_bytes = workers * estimate.memory.weights
        num_bytes = 2 * gathered_bytes + 2 * num_trained
    else:
        num_bytes = 8 * num_trained / micro_batches_per_step
    link = "network" if workers > estimate.machines.total_gpus[0] else estimate.machines.gpu.name
    return num_bytes * (workers - 1) / workers / LINK_SPEEDS[link]


def count_zero3_micro_batches(folder: Path) -> float:
    """Returns the micro-batches per step and worker when ZeRO-3's shards take up most of the memory."""
    config = describe_run(MODELS["Llama 8B"], folder, "method=full")
    workload = describe_workload(config)
    estimate = search_layouts(config, workload, describe_machines(A100, 8))
    return len(plan_step_tokens(estimate, workload, NUM_STEPS)) / NUM_STEPS


def judge(model: str, config: TrainConfig, workload: Workload, estimate: LayoutEstimate) -> tuple[str, str]:
    """Returns how a run starts, and its cell in the table."""
    if estimate.is_impossible:
        advice = " ".join(list_overrides(advise_settings(config, workload, estimate.machines))).replace("training.", "")
        return "refused", f"refused: `{advice}`" if advice else "refused"
    peak = trace_exactly(estimate, workload).peak
    strategy = {"single": "GPU", "ddp": "DDP", "fsdp": "FSDP", "deepspeed": "ZeRO-3"}[estimate.config.strategy]
    busy = estimate_busy_share(model, estimate, workload)
    tokens = estimate.config.training.micro_batch_limit
    cell = f"{estimate.memory.workers} {strategy}, {tokens}, {peak / 2**30:.0f} GiB, {busy:.0%}"
    cell += {False: ", no checkpointing", 2: ", half checkpointed", True: ""}[get_checkpointing(estimate)]
    if not estimate.has_room():
        return "warned", f"{cell}, warning"
    return "fits" if peak <= estimate.limit_bytes else "doesn't fit, no warning", cell


def main() -> None:
    table: dict[str, dict[str, str]] = {}
    verdicts = Counter[tuple[str, str]]()
    waits = []
    with tempfile.TemporaryDirectory() as scratch:
        for model, method in product(sys.argv[1:] or MODELS, METHODS):
            config = describe_run(MODELS[model], Path(scratch, model), f"method={method}")
            workload = describe_workload(config)
            row = dict.fromkeys(MACHINES, "")
            for name, machines in reversed(MACHINES.items()):  # the first choice pays for the model and its trace
                started = time.process_time()
                estimate = search_layouts(config, workload, machines)
                waits.append(time.process_time() - started)
                verdict, row[name] = judge(model, config, workload, estimate)
                verdicts[name, verdict] += 1
            print(model, method, row, f"{max(waits[-len(MACHINES) :]):.1f} s", flush=True)
            table[f"{model}, {method}"] = row
        num_micro_batches = count_zero3_micro_batches(Path(scratch, "Llama 8B"))
    summary: dict[str, float] = {
        f"8 H100: {verdict}": verdicts["8 H100", verdict] for verdict in ("fits", "warned", "refused")
    }
    summary["started without a warning, but the plan doesn't fit"] = sum(
        verdicts[name, "doesn't fit, no warning"] for name in MACHINES
    )
    summary["micro-batches per step: Llama 8B, full, on eight 40 GB cards"] = num_micro_batches
    print(json.dumps({**summary, "longest choice, CPU s": round(max(waits), 1), **table}))


if __name__ == "__main__":
    main()
