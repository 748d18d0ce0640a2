"""Held-out loss of a mixture-of-experts model after LoRA without and with adapters on its experts.

All runs have rank 16, alpha 32 and the learning rate 2e-4. A variant RANK/ALPHA adds adapters to the experts, and
`attention` has none there. The seed decides the order of the rows and the initial adapters; the held-out rows are the
same. The default model needs 9 GB of memory. The last line of stdout is one JSON object.

    python benchmarks/expert_adapters.py ROWS.json attention,2/4,2/32 attention,2/4 [--steps 100]
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import raylm

MAX_SEQ_LEN = 256
MAX_ROW_CHARACTERS = 450
"""Longer rows are skipped, so that two rows fit into a packed sequence."""


def train(options: argparse.Namespace, folder: Path, variant: str, seed: int) -> float:
    """Returns the held-out loss of a run in nats."""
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
    return result.metrics["eval/loss"]


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", help="a JSON list of rows in Alpaca's format")
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("variants", nargs="+", help="for each seed from 0 on, its variants with commas between")
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--held-out", type=int, default=64, help="rows; default: 64")
    parser.add_argument("--cpus", type=int, help="of the worker; default: all")
    options = parser.parse_args()
    rows = json.loads(Path(options.data).read_text())
    rows = [row for row in rows if len(row["instruction"] + row["output"]) <= MAX_ROW_CHARACTERS]
    results: dict[str, dict[str, str]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        (folder / "eval.json").write_text(json.dumps(rows[: options.held_out]))
        (folder / "train.json").write_text(json.dumps(rows[options.held_out :]))
        for seed, variants in enumerate(options.variants):
            for variant in variants.split(","):
                rank, _, alpha = variant.partition("/")
                label = f"experts with rank {rank}, alpha {alpha}" if alpha else "no adapters on experts"
                row = results.setdefault(label, {})
                row[f"loss, seed {seed}"] = f"{train(options, folder, variant, seed):.4f}"
                print(variant, row, flush=True)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
