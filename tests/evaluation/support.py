"""Helpers for the tests of evaluations."""

import dataclasses
import json
from pathlib import Path

from raylm.data.duplicates.search import NearDuplicates
from raylm.data.templates.reasoning import split_reasoning
from raylm.engines.generation.protocol import Completion
from raylm.evaluation.duplicates import DUPLICATES_FILE


def store_duplicates(folder: Path, task: str, duplicates: NearDuplicates) -> None:
    """Stores the near duplicates of the results in a folder, as the evaluation of a run does."""
    entry = [[folder.name, dataclasses.asdict(duplicates)]]
    (folder / DUPLICATES_FILE).write_text(json.dumps({task: entry}))


def make_completion(text: str, *, is_truncated: bool = False) -> Completion:
    return Completion(text, split_reasoning(text), "length" if is_truncated else "stop")
