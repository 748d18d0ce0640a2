"""Data of several windows, and the rows of the steps that a run has taken on them."""

import gzip
import json
from collections.abc import Sequence
from pathlib import Path

from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir

Step = list[tuple[int, ...]]
"""The rows of a step, sorted: file, index, line and digest of the tokens."""


def format_rows(numbers: Sequence[int], *, min_words: int = 1) -> str:
    """Returns JSON Lines whose prompts contain the numbers. A blank line follows every seventh row."""
    lines = []
    for number in numbers:
        row = {"prompt": f"question {number}", "completion": "yes " * (min_words + number % 5)}
        lines.append(json.dumps(row) + ("\n" if number % 7 else "\n\n"))
    return "".join(lines)


def write_mix(folder: Path, num_rows: int, *, min_words: int = 1) -> list[str]:
    """Writes a file of JSON Lines and a compressed one with a quarter of its rows. Returns their names."""
    (folder / "large.jsonl").write_text(format_rows(range(num_rows), min_words=min_words))
    small = format_rows(range(num_rows, num_rows + num_rows // 4), min_words=min_words)
    (folder / "small.jsonl.gz").write_bytes(gzip.compress(small.encode()))
    return ["large.jsonl", "small.jsonl.gz"]


def read_steps(run_dir: Path) -> list[Step]:
    """Returns the rows of each step of a run."""
    records = read_trained_rows(RunDir(run_dir))
    steps = range(1, int(records["step"].max()) + 1)
    return [sorted(records["row"][records["step"] == step].tolist()) for step in steps]
