"""Helpers for the tests of evaluations."""

import dataclasses
import hashlib
import json
from pathlib import Path

from raylm.data.duplicates.search import NearDuplicates
from raylm.evaluation.duplicates import DUPLICATES_FILE


def store_duplicates(folder: Path, task: str, duplicates: NearDuplicates) -> None:
    """Stores the near duplicates of the results in a folder, as the evaluation of a run does."""
    digest = hashlib.sha256((folder / f"{task}.jsonl").read_bytes()).hexdigest()
    entry = {"results_digest": digest, "by_run": [[folder.name, dataclasses.asdict(duplicates)]]}
    (folder / DUPLICATES_FILE).write_text(json.dumps({task: entry}))
