"""Which rows `find_outlier_rows` blames. tests/reports/test_explain.py reads the records of real runs."""

import tempfile
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from raylm.runs.attempts import Attempt, append_attempt
from raylm.runs.row_log import TRAINED, OutlierRow, find_outlier_rows
from raylm.runs.run_dir import RunDir

each_batch_size = pytest.mark.parametrize("batch_size", [1, 2, 8, 64])


def find_outliers(records: np.ndarray, count: int) -> list[OutlierRow]:
    with tempfile.TemporaryDirectory() as folder:
        run = RunDir(Path(folder))
        append_attempt(run.path, Attempt(0, 0, 1, {"objective": {"name": "sft"}}, {}, files=("a.jsonl",)))
        (run.rows / "1-0-0").mkdir(parents=True)
        with (run.rows / "1-0-0/1").open("wb") as file:
            records.tofile(file)
            file.write(b"killed")
        return find_outlier_rows(run, count)


def make_records(losses: np.ndarray, batch_size: int) -> np.ndarray:
    records = np.zeros(len(losses), TRAINED)
    records["step"] = 1 + np.arange(len(losses)) // batch_size
    records["row"]["index"] = np.arange(len(losses))
    records["row"]["digest"] = np.arange(len(losses))
    records["loss"] = losses
    return records


def find_rows(losses: np.ndarray, batch_size: int, count: int) -> list[int]:
    outliers = find_outliers(make_records(losses, batch_size), count)
    return sorted(int(outlier.record["row"]["index"]) for outlier in outliers)


def make_falling_losses(batch_size: int, halving_steps: float) -> np.ndarray:
    """Returns the rows of 110 steps, whose loss falls from 5 to 0.2, with 20% noise."""
    steps = np.arange(110).repeat(batch_size)
    return (0.2 + 4.8 * 0.5 ** (steps / halving_steps)) * np.random.default_rng(0).lognormal(0, 0.2, len(steps))


@each_batch_size
@pytest.mark.parametrize("bad_row", [0, 1, 77, 109])
def test_a_row_with_100_times_the_loss_comes_first(batch_size: int, bad_row: int) -> None:
    losses = np.full(110, 0.1)
    losses[bad_row] = 10
    assert find_rows(losses, batch_size, 1) == [bad_row]


@each_batch_size
@pytest.mark.parametrize("halving_steps", [1, 4, 20])
def test_the_first_steps_do_not_crowd_out_a_late_bad_row(batch_size: int, halving_steps: float) -> None:
    losses = make_falling_losses(batch_size, halving_steps)
    losses[100 * batch_size] = 2
    assert find_rows(losses, batch_size, 1) == [100 * batch_size]


@each_batch_size
def test_a_bad_row_does_not_hide_its_neighbors(batch_size: int) -> None:
    losses = make_falling_losses(batch_size, 4)
    first = 80 * batch_size
    losses[first : first + 5] = [100, 2, 2, 2, 2]
    assert find_rows(losses, batch_size, 5) == list(range(first, first + 5))


def test_a_whole_step_of_bad_rows_is_found() -> None:
    losses = make_falling_losses(64, 4)
    losses[640:704] = 8
    assert find_rows(losses, 64, 64) == list(range(640, 704))


def test_noise_around_a_memorized_loss_is_not_a_bad_row() -> None:
    losses = np.repeat([1, 1e-5], 100)
    losses[[50, 150]] = [4, 0.01]
    assert find_rows(losses, 1, 1) == [50]


@pytest.mark.parametrize(("losses", "expected"), [([2], 0), ([np.nan], 0), ([0, 0], 0), ([1, 9, np.inf, 1], 2)])
def test_very_short_runs(losses: list[float], expected: int) -> None:
    assert find_rows(np.array(losses), 1, 1) == [expected]


def test_a_run_without_rows_has_no_outliers() -> None:
    assert find_rows(np.zeros(0), 1, 1) == []


def test_a_long_log_gives_the_same_rows_without_being_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    records = make_records(make_falling_losses(1024, 20), 1024)
    records["row"]["digest"] %= 30_000
    records["loss"][70_000] = np.nan
    np.random.default_rng(0).shuffle(records)
    at_once = find_outliers(records, 5)
    monkeypatch.setattr("raylm.runs.row_log._CHUNK_ROWS", 2**13)
    tracemalloc.start()
    try:
        in_chunks = find_outliers(records, 5)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert [(row.record.tobytes(), row.copies) for row in in_chunks] == [
        (row.record.tobytes(), row.copies) for row in at_once
    ]
    assert (in_chunks[0].record["row"]["index"], in_chunks[0].copies) == (70_000, 4)
    assert peak_bytes < records.nbytes / 2
