"""Reads which rows each step trained on, and their losses. training/supervisor.py writes the records.

`rows/TIME-START-ATTEMPT` holds one worker group's records, starting at step START + 1, with a new file after each
checkpoint. After a restart, the new group gets a new folder and repeats the steps since the checkpoint. Records refer
to files by their number in that attempt (attempts.py).
"""

import math
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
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
_CHUNK_ROWS = 2**18
"""About how many records are in memory at a time."""


class OutlierRow(NamedTuple):
    """A row that has raised the loss."""

    record: np.void
    """Its first record, or the first one whose loss was not finite."""
    copies: int
    """Number of rows with the same tokens."""
    excess: float
    """How far their losses were above the nearby steps' losses, in total and without a unit."""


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
    return _sort_by_step(np.concatenate([np.zeros(0, TRAINED), *stream_trained_rows(run)]))


def stream_trained_rows(run: RunDir) -> Iterator[np.ndarray]:
    """Yields the records of `read_trained_rows` in chunks, unsorted."""
    stages = list_stages(run)
    _, numbers = _number_files(stages)
    for stage in stages:
        is_online = stage.attempt.is_online  # the record then names a row of its step's rollouts
        for file in sorted(stage.folder.iterdir()):
            for offset in range(0, file.stat().st_size, _CHUNK_ROWS * TRAINED.itemsize):
                records = np.fromfile(file, TRAINED, _CHUNK_ROWS, offset=offset)  # skips a record that a kill cut short
                if stage.last_step is not None:
                    records = records[records["step"] <= stage.last_step]
                if len(records) and not is_online:
                    records["row"]["file"] = np.array(numbers[stage.attempt.number])[records["row"]["file"]]
                yield records


def _sort_by_step(records: np.ndarray) -> np.ndarray:
    """Ranks' records arrive in any order."""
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


def find_outlier_rows(run: RunDir, count: int = 10) -> list[OutlierRow]:
    """Returns the rows that raised the loss the most, relative to the rows trained around the same time. Duplicates
    count together, because a frequent bad row is quickly memorized and then has a low loss."""
    steps, typical, mean_loss = _find_typical_losses(run)
    outliers = []
    for records in _regroup(run, lambda records: records["row"]["digest"]):
        expected = np.interp(records["step"], steps, typical) if len(steps) else 0
        # High losses vary more. The run's mean keeps the noise around a loss of nearly 0 from counting.
        excess = np.maximum(records["loss"] - expected, 0) / (np.abs(expected) + (mean_loss or 1))
        _, content = np.unique(records["row"]["digest"], return_inverse=True)
        sums = np.bincount(content, np.where(np.isfinite(records["loss"]), excess, np.inf))
        for number in np.argsort(-sums, kind="stable")[:count]:
            own = _sort_by_step(records[content == number])
            first = own[np.argmin(np.isfinite(own["loss"]))].copy()
            outliers.append(OutlierRow(first, len(np.unique(own["row"])), sums[number]))
    return sorted(outliers, key=lambda outlier: (-outlier.excess, outlier.record["row"]["digest"]))[:count]


def _find_typical_losses(run: RunDir) -> tuple[np.ndarray, np.ndarray, float]:
    """Returns the steps with a finite loss, the median around each, which a few bad rows can't raise, and the mean size
    of all finite losses."""
    import pandas as pd

    parts = []
    num_rows = 0
    total = 0.0
    for records in _regroup(run, lambda records: records["step"]):
        finite = records[np.isfinite(records["loss"])]
        parts.append(pd.Series(finite["loss"], dtype=float).groupby(finite["step"]).median())
        num_rows += len(finite)
        total += np.abs(finite["loss"]).sum(dtype=float)
    if not num_rows:
        return np.zeros(0), np.zeros(0), 0.0
    medians = pd.concat(parts).sort_index()
    reach = math.ceil(_NEARBY_ROWS * len(medians) / num_rows)
    typical = medians.rolling(2 * reach + 1, center=True, min_periods=1).median()
    for position in range(min(reach, len(medians))):  # the loss falls fastest here, so the window must stay centered
        typical.iloc[position] = medians.iloc[: max(2 * position + 1, 2)].median()
    return typical.index.to_numpy(), typical.to_numpy(), total / num_rows


def _regroup(run: RunDir, get_keys: Callable[[np.ndarray], np.ndarray]) -> Iterator[np.ndarray]:
    """Yields all records in chunks, keeping records with the same key together. They go through temporary files."""
    import pandas as pd

    num_chunks = 1 + sum(file.stat().st_size for file in run.rows.glob("*/*")) // (_CHUNK_ROWS * TRAINED.itemsize)
    with tempfile.TemporaryDirectory(prefix="raylm-rows-") as folder:
        for records in stream_trained_rows(run):
            numbers = get_keys(records) % num_chunks
            for number, positions in pd.Series(numbers).groupby(numbers).indices.items():
                with Path(folder, str(number)).open("ab") as file:
                    file.write(records.take(positions).tobytes())
        for path in Path(folder).iterdir():
            yield np.fromfile(path, TRAINED)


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
