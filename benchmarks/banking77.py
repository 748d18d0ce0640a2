"""Compares LoRA, LISA and full fine-tuning on a small real task: naming the intent of a bank customer's question.

It runs the worked example of docs/banking77.md, and fails if LoRA gets fewer than 75% of the test questions right. The
last line of stdout is one JSON object.

    python benchmarks/banking77.py FOLDER
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import chdir
from pathlib import Path

import raylm
from raylm.evaluation.report import TaskResult

EXAMPLE = Path(__file__).parents[1] / "examples/banking77"
BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
RUNS = {
    "lora": ["training.method=lora"],
    "lisa": ["training.method=lisa"],
    "lisa-2e-4": ["training.method=lisa", "optimizer.learning_rate=2e-4"],
    "full": ["training.method=full"],
}
MIN_ACCURACY = 0.75


def main() -> None:
    """Trains with each method, and evaluates the results and the base model."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="folder with train.csv and test.csv")
    data = parser.parse_args().data.resolve()
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        subprocess.run([sys.executable, EXAMPLE / "prepare.py", data], check=True)
        shutil.copy(EXAMPLE / "tasks.yaml", ".")
        table = {"base": describe(evaluate(BASE, system=Path("base_prompt.txt").read_text()), minutes=0)}
        results = {}
        for name in RUNS:
            minutes = train(name)
            results[name] = evaluate(f"runs/{name}", against=None if name == "lora" else "runs/lora")
            table[name] = describe(results[name], minutes)
    print(json.dumps(table))
    if results["lora"].scores["lora"].value < MIN_ACCURACY:
        raise SystemExit(f"LoRA got fewer than {MIN_ACCURACY:.0%} of the questions right.")


def train(name: str) -> float:
    """Runs `raylm train`, and returns its wall time in minutes, including startup and export."""
    started = time.monotonic()
    settings = [*RUNS[name], f"run.dir=runs/{name}"]
    subprocess.run([Path(sys.executable).with_name("raylm"), "train", EXAMPLE / "train.yaml", *settings], check=True)
    return (time.monotonic() - started) / 60


def evaluate(model: str, **settings: str | None) -> TaskResult:
    """Prints what `raylm evaluate` would, and returns the exact match on the test questions."""
    evaluation = raylm.evaluate({"model": model, "tasks": "tasks.yaml", **settings})
    print(evaluation, flush=True)
    return evaluation.results[0]


def describe(result: TaskResult, minutes: float) -> dict[str, str | float]:
    """Returns a model's row of the table."""
    *_, score = result.scores.values()
    return {
        "test rows": result.rows,
        "exact match": f"{score.value:.1%}",
        "95% interval": f"{score.low:.1%} to {score.high:.1%}",
        "compared with LoRA": result.verdict,
        "minutes to train": round(minutes, 1),
    }


if __name__ == "__main__":
    main()
