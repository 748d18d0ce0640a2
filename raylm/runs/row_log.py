"""Reads which rows each step trained on, and their losses. training/supervisor.py writes the records.

`rows/TIME-START-ATTEMPT` holds one worker group's records, starting at step START + 1, with a new file after each
checkpoint. After a restart, the new group gets a new folder and repeats the steps since the checkpoint. Records refer
to files by their number in that attempt (attempts.py).
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from raylm.data.tokenization.table import ROW_ORIGIN
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.run_dir import RunDir

TRAINED = np.dtype([("step", "<u4"), ("row", ROW_ORIGIN), ("loss", "<f4")])
"""A row in a step (from 1). loss: the mean over its labels, or the pair's loss, in nats."""
_NEARBY_ROWS = 15
"""A row is compared with its step, and with enough steps on each side to hold this many rows."""


class OutlierRow(NamedTuple):
    """A row that has raised the loss."""

    record: np.void
    """Its first record, or the first one whose loss was not finite."""
    copies: int
    """Number of rows with the same tokens."""


@dataclass(frozen=True, slots=True)
class Stage:
    """A range of steps, (`first_step`, `last_step`], most recently run by one worker group.

    Attributes:
        last_step: None for the newest group.
        folder: Contains the records of their rows.
    """

    attempt: Attempt
    first_step: int
    last_step: int | None
    folder: Path


def list_stages(run: RunDir) -> list[Stage]:
    """Returns which attempt ran which steps, in step order. Repeated steps count once, and attempts whose workers never
    started are left out."""
    attempts = {attempt.number: attempt for attempt in read_attempts(run.path)}
    stages: list[Stage] = []
    for folder in sorted(run.rows.glob("*-*-*"), reverse=True):
        _, first_step, number = map(int, folder.name.split("-"))
        last_step = stages[-1].first_step if stages else None
        if number in attempts and (last_step is None or first_step < last_step):
            stages.append(Stage(attempts[number], first_step, last_step, folder))
    return stages[::-1]


def read_trained_rows(run: RunDir) -> np.ndarray:
    """Returns every step's rows, (rows,) TRAINED, sorted by step and row. File numbers index `list_row_files`."""
    stages = list_stages(run)
    _, numbers = _number_files(stages)
    parts = [np.zeros(0, TRAINED)]
    for stage in stages:
        is_online = stage.attempt.is_online  # the record then names a row of its step's rollouts
        for file in sorted(stage.folder.iterdir()):
            content = file.read_bytes()  # a kill can leave an incomplete record
            records = np.frombuffer(content[: len(content) // TRAINED.itemsize * TRAINED.itemsize], TRAINED)
            records = records.copy() if stage.last_step is None else records[records["step"] <= stage.last_step]
            if len(records) and not is_online:
                records["row"]["file"] = np.array(numbers[stage.attempt.number])[records["row"]["file"]]
            parts.append(records)
    records = np.concatenate(parts)
    # Ranks' records arrive in any order.
    return records[np.lexsort((records["row"]["index"], records["row"]["file"], records["step"]))]


def list_row_files(run: RunDir) -> list[str]:
    """Returns the training files of all attempts. A file that has moved to another folder has its newest path."""
    return _number_files(list_stages(run))[0]


def _number_files(stages: Sequence[Stage]) -> tuple[list[str], dict[int, list[int]]]:
    """Returns `list_row_files`, and for each attempt the positions of its own files in them."""
    positions: dict[str, int] = {}
    by_names: dict[tuple[str, ...], list[int]] = {}
    numbers = {}
    for stage in reversed(stages):
        paths = stage.attempt.files
        names = tuple(path.rpartition("/")[2] for path in paths)
        if names not in by_names:
            by_names[names] = [positions.setdefault(path, len(positions)) for path in paths]
        numbers[stage.attempt.number] = by_names[names]
    return list(positions), numbers


def sort_by_loss(records: np.ndarray) -> np.ndarray:
    """Returns the records by descending loss, with NaN first."""
    return records[np.argsort(-np.nan_to_num(records["loss"], nan=np.inf, posinf=np.inf), kind="stable")]


def find_outlier_rows(records: np.ndarray, count: int = 10) -> list[OutlierRow]:
    """Returns the rows that raised the loss the most, relative to the rows trained around the same time. Duplicates
    count together, because a frequent bad row is quickly memorized and then has a low loss.

    Args:
        records: See `read_trained_rows`.
    """
    if not len(records):
        return []
    is_finite = np.isfinite(records["loss"])
    excess = np.full(len(records), np.inf)
    if is_finite.any():
        excess[is_finite] = _measure_excess(records["step"][is_finite], records["loss"][is_finite])
    _, first, content = np.unique(records["row"]["digest"], return_index=True, return_inverse=True)
    sums = np.bincount(content, excess)
    outliers = []
    for number in np.argsort(-sums)[:count]:
        copies = len(np.unique(records["row"][content == number]))
        diverged = np.flatnonzero((content == number) & ~is_finite)
        record = records[diverged[0] if len(diverged) else first[number]]
        outliers.append(OutlierRow(record, copies))
    return outliers


def _measure_excess(steps: np.ndarray, losses: np.ndarray) -> np.ndarray:
    """Returns (rows,) how far each loss is above the median of nearby steps, which a few bad rows can't raise."""
    import pandas as pd

    by_step = pd.Series(losses, dtype=float).groupby(steps)
    medians = by_step.median()
    reach = math.ceil(_NEARBY_ROWS * len(medians) / len(losses))
    typical = medians.rolling(2 * reach + 1, center=True, min_periods=1).median()
    for position in range(min(reach, len(medians))):  # the loss falls fastest here, so the window must stay centered
        typical.iloc[position] = medians.iloc[: max(2 * position + 1, 2)].median()
    expected = typical.to_numpy()[by_step.ngroup()]
    # High losses vary more. The run's mean keeps the noise around a loss of nearly 0 from counting.
    scale = np.abs(expected) + (np.abs(losses).mean() or 1)
    excess: np.ndarray = np.maximum(losses - expected, 0) / scale
    return excess


def format_row_names(run: RunDir, rows: np.ndarray) -> list[str]:
    """Returns names such as `data.jsonl:57` for a ROW array, adding the folder only if file names collide."""
    paths = list_row_files(run)
    names = [path.rpartition("/")[2] for path in paths]
    counts = Counter(names)
    names = [name if counts[name] == 1 else path for name, path in zip(names, paths, strict=True)]
    return [f"{names[file]}:{number}" for file, number in zip(rows["file"], get_row_numbers(rows), strict=True)]


def get_row_numbers(rows: np.ndarray) -> np.ndarray:
    """Returns the line numbers in a ROW array, or 1-based row numbers if the file has at most one line."""
    return np.maximum(rows["line"], rows["index"] + 1)
