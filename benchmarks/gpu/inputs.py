"""The cases' models and rows."""

import csv
import json
import os
from collections.abc import Iterable, Mapping
from itertools import cycle, islice
from pathlib import Path

from benchmarks.gpu.bench import Bench
from benchmarks.rounds import ROOT

TICKETS = ROOT / "examples/tickets.csv"


def prepare_model(bench: Bench, name: str) -> Path:
    """Returns the folder of one of random_model.py's models, which is written on first use."""
    folder = bench.models / ("tiny" if bench.is_rehearsal else name)
    if not (folder / "tokenizer.json").exists():  # written last
        bench.run_module("random_model", folder.name, folder)
    return folder


def describe_rows() -> str:
    """Returns the name of the dataset that `read_pairs` reads."""
    return "GSM8K" if os.environ.get("RAYLM_SHARED") else "tickets"


def read_pairs(count: int) -> list[tuple[str, str]]:
    """Returns questions with their answers. Each starts with its number, so a small dataset can be repeated."""
    if shared := os.environ.get("RAYLM_SHARED"):
        rows = json.loads(Path(shared, "gsm8k_train_alpaca_format.json").read_text())
        pairs = [(row["instruction"], row["output"]) for row in rows]
    else:
        with TICKETS.open(newline="") as file:
            pairs = [(row["customer_message"], row["agent_reply"]) for row in csv.DictReader(file)]
    repeated = islice(cycle(pairs), count)
    return [(f"{number}. {question}", answer) for number, (question, answer) in enumerate(repeated)]


def write_conversations(bench: Bench, count: int) -> Path:
    """Writes rows in a format that raylm and TRL both read, and both train on the answers only."""
    rows = (
        {"prompt": [{"role": "user", "content": question}], "completion": [{"role": "assistant", "content": answer}]}
        for question, answer in read_pairs(count)
    )
    return write_rows(bench.locate_output(f"conversations-{count}.jsonl"), rows)


def write_rows(file: Path, rows: Iterable[Mapping[str, object]]) -> Path:
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return file
