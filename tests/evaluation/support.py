"""Helpers for the tests of evaluations."""

import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

from raylm.data.duplicates.search import NearDuplicates
from raylm.data.formats.reasoning import split_reasoning
from raylm.evaluation.overlap.duplicates import DUPLICATES_FILE
from raylm.inference.backends.protocol import Completion
from raylm.runs.run_dir import MARKER
from tests.data.support import chat, write_rows

CHATS = [chat(f"who is {number}?", "z") for number in range(10)]


def write_run(run: Path, model: Path, rows: list[Any], **data: Any) -> Path:
    shutil.copytree(model, run / "export")
    config = {"model": {"path": "m"}, "data": {"train": "t.json", "eval_ratio": 0.1, **data}}
    (run / MARKER).touch()
    (run / "config.yaml").write_text(json.dumps(config))
    write_rows(run / "held-out.jsonl", rows)
    return run


def store_duplicates(folder: Path, task: str, duplicates: NearDuplicates) -> None:
    """Stores the near duplicates of the results in a folder, as the evaluation of a run does."""
    entry = [[folder.name, dataclasses.asdict(duplicates)]]
    (folder / DUPLICATES_FILE).write_text(json.dumps({task: entry}))


def make_completion(text: str, *, is_truncated: bool = False) -> Completion:
    return Completion(text, split_reasoning(text), "length" if is_truncated else "stop")
