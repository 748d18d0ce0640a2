"""Held-out loss of a mixture-of-experts model after LoRA without and with adapters on its experts.

All runs have rank 16, alpha 32 and the learning rate 2e-4. A variant RANK/ALPHA adds adapters to the experts, and
`attention` has none there. The seed decides the order of the rows and the initial adapters; the held-out rows are the
same. The default model needs 9 GB of memory. The last line of stdout is one JSON object.

    python benchmarks/expert_adapters.py ROWS.json [--variants attention,2/4] [--seeds 0,1] [--steps 100]
"""

import argparse
import json
import statistics
import tempfile
from pathlib import Path
from typing import Any

import raylm
from raylm.runs.metrics import read_metrics

MAX_SEQ_LEN = 256
MAX_ROW_CHARACTERS = 450
"""Longer rows are skipped, so that two rows fit into a packed sequence."""


def train(options: argparse.Namespace, folder: Path, variant: str, seed: int) -> tuple[float, float]:
    """Returns the held-out loss of a run in nats, and the median of its tokens per second."""
    lora: dict[str, Any] = {"rank": 16, "alpha": 32}
    if variant != "attention":
        rank, alpha = variant.split("/")
        lora |= {"expert_rank": int(rank), "expert_alpha": float(alpha)}
    run_dir = folder / f"{variant.replace('/', '-')}-{seed}"
    data = {"train": str(folder / "train.json"), "eval": str(folder / "eval.json")}
    result = raylm.train(
        {
            "model": {"path": options.model},
            "data": {**data, "max_seq_len": MAX_SEQ_LEN, "system": "Solve the problem."},
            "run": {"dir": str(run_dir), "seed": seed},
            "training": {"method": "lora", "max_steps": options.steps, "global_batch_size": 1},
            "lora": lora,
            "optimizer": {"learning_rate": 2e-4},
            "export": {"enabled": False},
            "metrics": {"report_to": []},
            "cluster": {"cpus_per_worker": options.cpus},
        }
    )
    speeds = [line["train/tokens_per_second"] for line in read_metrics(run_dir) if "train/tokens_per_second" in line]
    return result.metrics["eval/loss"], statistics.median(speeds)


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", help="a JSON list of rows in Alpaca's format")
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--variants", default="attention,2/4,2/32,16/32")
    parser.add_argument("--seeds", default="0,1")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--held-out", type=int, default=64, help="rows; default: 64")
    parser.add_argument("--cpus", type=int, help="of the worker; default: all")
    options = parser.parse_args()
    rows = json.loads(Path(options.data).read_text())
    rows = [row for row in rows if len(row["instruction"] + row["output"]) <= MAX_ROW_CHARACTERS]
    results: dict[str, dict[str, float]] = {variant: {} for variant in options.variants.split(",")}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        (folder / "eval.json").write_text(json.dumps(rows[: options.held_out]))
        (folder / "train.json").write_text(json.dumps(rows[options.held_out :]))
        for seed in map(int, options.seeds.split(",")):
            for variant, row in results.items():
                loss, speed = train(options, folder, variant, seed)
                row[f"loss, seed {seed}"] = round(loss, 4)
                row[f"tokens/s, seed {seed}"] = round(speed)
                print(variant, row, flush=True)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
