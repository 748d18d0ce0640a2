"""Plans default runs without a GPU. Shows workers, strategy, micro-batch size and peak per GPU.

    python benchmarks/gpu_fit.py ["Qwen3 8B" ...]

The data is 50,000 conversations like Alpaca's. The peak comes from an exact trace, so it checks the estimate behind the
choice. `raylm plan` prints that estimate, which can be higher. The last line of stdout is one JSON object.
"""

import json
import sys
import tempfile
import time
from collections import Counter
from itertools import product
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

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
NUM_STEPS = 8


def count_zero3_micro_batches(folder: Path) -> float:
    """Returns the micro-batches per step and worker when ZeRO-3's shards take up most of the memory."""
    config = describe_run(MODELS["Llama 8B"], folder, "method=full")
    workload = describe_workload(config)
    estimate = search_layouts(config, workload, describe_machines(A100, 8))
    return len(plan_step_tokens(estimate, workload, NUM_STEPS)) / NUM_STEPS


def judge(config: TrainConfig, workload: Workload, estimate: LayoutEstimate) -> tuple[str, str]:
    """Returns how a run starts, and its cell in the table."""
    if estimate.is_impossible:
        advice = " ".join(list_overrides(advise_settings(config, workload, estimate.machines))).replace("training.", "")
        return "refused", f"refused: `{advice}`" if advice else "refused"
    peak = trace_exactly(estimate, workload).peak
    strategy = {"single": "GPU", "ddp": "DDP", "fsdp": "FSDP", "deepspeed": "ZeRO-3"}[estimate.config.strategy]
    tokens = estimate.config.training.micro_batch_limit
    cell = f"{estimate.memory.workers} {strategy}, {tokens}, {peak / 2**30:.0f} GiB"
    cell += {False: ", no checkpointing", 2: ", half checkpointed", None: ""}[estimate.lighter_checkpointing]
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
                verdict, row[name] = judge(config, workload, estimate)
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
