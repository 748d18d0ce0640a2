"""Small conversation datasets."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

WriteDataset = Callable[..., Path]
PAIRS = [(f"question {number} " + "why " * (number % 7), "yes " * (1 + number % 5)) for number in range(40)]


def write_conversations(path: Path, rows: list[Any]) -> Path:
    """Writes a conversation file in LMFlow's format. rows: instances, or (question, answer) pairs."""
    instances = [
        row
        if isinstance(row, dict)
        else {"messages": [{"role": "user", "content": row[0]}, {"role": "assistant", "content": row[1]}]}
        for row in rows
    ]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps({"type": "conversation", "instances": instances}), encoding="utf-8")
    return path
