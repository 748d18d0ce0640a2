"""Measures the wait for the first training step, from the command line, from Python and with a plain TRL script.

    python benchmarks/first_step.py [--rounds 3] [--baseline PYTHON]

Each side starts in a new process and trains a LoRA adapter on a tiny model, so the time is almost all startup.
--baseline also measures `raylm.train` in another installation, such as an earlier commit's.

The last line of stdout is one JSON object.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, take_turns

RAYLM_SCRIPT = "import raylm; raylm.train('../run.yaml')"
TRL_SCRIPT = """
import json, time
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback
from trl import SFTConfig, SFTTrainer

class Clock(TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        with open("run/metrics.jsonl", "w") as file:
            print(json.dumps({"time": time.time()}), file=file)

options = SFTConfig(
    "run", max_steps=1, per_device_train_batch_size=2, use_cpu=True, bf16=False, gradient_checkpointing=False
)
rows = Dataset.from_list([json.loads(line) for line in open("../rows.jsonl")])
lora = LoraConfig(target_modules="all-linear")
SFTTrainer("../model", options, train_dataset=rows, peft_config=lora, callbacks=[Clock()]).train()
"""


def write_inputs(folder: Path) -> None:
    """Writes the model, the data and raylm's configuration."""
    from tests.support.tiny_model import build_tiny_model

    build_tiny_model(folder / "model", hidden_size=128)
    with (folder / "rows.jsonl").open("w") as file:
        for number in range(100):
            question = {"role": "user", "content": f"What is {number} + {number}?"}
            print(json.dumps({"messages": [question, {"role": "assistant", "content": str(2 * number)}]}), file=file)
    config = {
        "model": {"path": "../model"},
        "data": {"train": "../rows.jsonl", "max_seq_len": 256, "cache": False},
        "training": {"method": "lora", "global_batch_size": 2, "max_steps": 1},
        "run": {"output": "run"},
    }
    (folder / "run.yaml").write_text(json.dumps(config))


def wait_for_step(folder: Path, *command: str) -> float:
    """Returns the seconds from starting a command to the end of its first step."""
    with tempfile.TemporaryDirectory(dir=folder) as work:
        started = time.time()
        done = subprocess.run(command, cwd=work, capture_output=True, text=True)
        if done.returncode:
            raise SystemExit(done.stderr[-3000:])
        first_line = Path(work, "run/metrics.jsonl").read_text().splitlines()[0]
        return round(json.loads(first_line)["time"] - started, 1)


def main() -> None:
    """Lets the sides take turns, and prints their ratios."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--baseline", metavar="PYTHON", help="the interpreter of another raylm installation")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        write_inputs(Path(scratch))
        measure = partial(wait_for_step, Path(scratch))
        sides = {
            "raylm": partial(measure, sys.executable, "-m", "raylm.cli", "train", "../run.yaml"),
            "TRL": partial(measure, sys.executable, "-c", TRL_SCRIPT),
            "raylm from Python": partial(measure, sys.executable, "-c", RAYLM_SCRIPT),
        }
        if options.baseline:
            sides["baseline from Python"] = partial(measure, options.baseline, "-c", RAYLM_SCRIPT)
        seconds = take_turns(sides, options.rounds)
    medians = {name: statistics.median(rounds) for name, rounds in seconds.items()}
    ratios = {f"{name} / TRL": round(median / medians["TRL"], 2) for name, median in medians.items() if name != "TRL"}
    print(json.dumps({f"{name}, s": median for name, median in medians.items()} | ratios))


if __name__ == "__main__":
    main()
