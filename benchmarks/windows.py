"""Compares how soon a run starts with `data.window_tokens` and with tokenizing the full dataset first.

    python benchmarks/windows.py [--mib 100] [--window-tokens 1000000] [--steps 200]

Both runs train the same small model on a generated file, without a cache. The last line of stdout is one JSON object.
"""

import argparse
import json
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))


def write_texts(file: Path, mib: int) -> None:
    """Writes rows of 30 to 120 made-up words."""
    draw = random.Random(0)
    words = ["".join(draw.choices("abcdefghijklmnopqrstuvwxyz", k=draw.randint(2, 9))) for _ in range(5000)]
    with file.open("w") as rows:
        while rows.tell() < mib * 2**20:
            rows.write(json.dumps({"text": " ".join(draw.choices(words, k=draw.randint(30, 120)))}) + "\n")


def make_model(folder: Path) -> str:
    """A Llama of 3M parameters."""
    from transformers import LlamaConfig, LlamaForCausalLM

    from tests.tiny import build_tokenizer

    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 256, "intermediate_size": 768, "num_hidden_layers": 4, "num_attention_heads": 4}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(folder)
    return str(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=100)
    parser.add_argument("--window-tokens", type=int, default=1_000_000)
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()

    import raylm
    from raylm.runs.metrics import read_metrics

    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        write_texts(folder / "texts.jsonl", options.mib)
        settings: dict[str, Any] = {
            "model.path": make_model(folder / "model"),
            "data": {"train": str(folder / "texts.jsonl"), "max_seq_len": 1024, "cache": False},
            "training": {"max_steps": options.steps, "global_batch_size": 4, "precision": "fp32"},
            "checkpoint.interval_steps": None,
            "export.enabled": False,
            "metrics.report_to": [],
        }
        windowed = raylm.train(
            settings, {"run.dir": str(folder / "windowed"), "data.window_tokens": options.window_tokens}
        )
        whole = raylm.train(settings, {"run.dir": str(folder / "whole"), "training.max_steps": 1})
        first, *later = read_metrics(folder / "windowed")
        start = windowed.seconds["tokenizing"] + first["train/data_wait_s"]
        found = {
            "first step with windows, s": round(start, 1),
            "tokenizing all data, s": whole.seconds["tokenizing"],
            "first over all": round(start / whole.seconds["tokenizing"], 3),
            "time of later steps that waits for data": round(
                sum(s["train/data_wait_s"] for s in later) / sum(s["train/step_s"] for s in later), 4
            ),
            "tokens/s": round(sum(s["train/tokens"] for s in later) / sum(s["train/step_s"] for s in later)),
        }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
