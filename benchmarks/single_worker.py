"""Measures a run with one worker on a CPU: next to a busy process, and through the Python API.

    python benchmarks/single_worker.py [--steps 20] [--rounds 3]

`raylm train` sets OMP_WAIT_POLICY=PASSIVE, so waiting threads release their core. It is compared with OpenMP's default,
with which they spin. `raylm.train` also starts a worker process, which delays the first step. The last line of stdout
is one JSON object.
"""

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).parents[1]))

from raylm.config.load import to_yaml
from raylm.runs.metrics import read_metrics

COMMAND_LINE = [sys.executable, "-m", "raylm.cli", "train", "run.yaml"]
PYTHON_API = [sys.executable, "-c", "import raylm; raylm.train('run.yaml')"]
SPINNING = {"GOMP_SPINCOUNT": "300000"}
"""The number of spins without OMP_WAIT_POLICY. It has priority over the policy."""


def write_texts(file: Path) -> None:
    """Writes 200 rows of 30 to 120 made-up words."""
    draw = random.Random(0)
    words = ["".join(draw.choices("abcdefghijklmnopqrstuvwxyz", k=draw.randint(2, 9))) for _ in range(5000)]
    texts = [" ".join(draw.choices(words, k=draw.randint(30, 120))) for _ in range(200)]
    file.write_text("\n".join(json.dumps({"text": text}) for text in texts))


def make_model(folder: Path) -> str:
    """Saves a Llama of 3M parameters, and returns its path."""
    from transformers import LlamaConfig, LlamaForCausalLM

    from tests.tiny import build_tokenizer

    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4, "num_attention_heads": 4}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(folder)
    return str(folder)


@contextmanager
def busy_process() -> Iterator[None]:
    """Keeps one core busy within the block."""
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as process:
        try:
            yield
        finally:
            process.kill()


def run(command: list[str], folder: Path, variables: dict[str, str]) -> tuple[float, float]:
    """Returns the seconds until the end of the first step, and the median seconds of the later steps."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("OMP_", "GOMP_"))}
    started = time.time()
    subprocess.run(command, cwd=folder, env=environment | variables, check=True, capture_output=True)
    first, *later = read_metrics(folder / "run")
    return first["time"] - started, median(line["train/step_s"] for line in later)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    cases = {
        "alone, passive": (COMMAND_LINE, {}, False),
        "alone, spinning": (COMMAND_LINE, SPINNING, False),
        "next to a busy process, passive": (COMMAND_LINE, {}, True),
        "next to a busy process, spinning": (COMMAND_LINE, SPINNING, True),
        "alone, raylm.train": (PYTHON_API, {}, False),
    }
    times: dict[str, list[tuple[float, float]]] = {name: [] for name in cases}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        write_texts(folder / "texts.jsonl")
        settings = {
            "model.path": make_model(folder / "model"),
            "data": {"train": "texts.jsonl", "max_seq_len": 1024, "cache": False},
            "training": {"max_steps": options.steps, "global_batch_size": 1, "precision": "fp32"},
            "run": {"dir": "run", "overwrite": True},
            "export.enabled": False,
            "metrics.report_to": [],
        }
        (folder / "run.yaml").write_text(to_yaml(settings))
        for _ in range(options.rounds):
            for name, (command, variables, is_busy) in cases.items():
                with busy_process() if is_busy else nullcontext():
                    times[name].append(run(command, folder, variables))
    first_s = {name: median(first for first, _ in pairs) for name, pairs in times.items()}
    step_s = {name: median(step for _, step in pairs) for name, pairs in times.items()}
    result: dict[str, dict[str, float]] = {}
    for name in cases:
        passive = f"{name.partition(', ')[0]}, passive"
        result[name] = {
            "time to the first step, s": round(first_s[name], 1),
            "step, s": round(step_s[name], 3),
            "step time / that with passive threads": round(step_s[name] / step_s[passive], 2),
        }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
