"""The number of sequences before a run: exact if that is quick, and otherwise estimated. None of it needs Ray."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.data.estimate import DatasetEstimate, estimate_dataset
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from tests.data.support import fill_cache, make_data_config, make_texts, open_windows, write_rows


@pytest.fixture(autouse=True)
def small_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.data.estimate.SAMPLE_ROWS", 16)


def _estimate(model: Path, folder: Path, train: Any, where: str = "data.train", **options: Any) -> DatasetEstimate:
    config = make_data_config(folder, train, **options)
    return estimate_dataset(config.train, config, TokenizerSource(str(model), "tiny"), where=where)


def test_small_data_are_tokenized_once(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    for source in ("tokenized", "cache"):
        found = _estimate(tiny_model_dir, tmp_path, file)
        assert (found.source, found.exact, found.num_sequences) == (source, True, 100)
    assert fill_cache(open_windows(tiny_model_dir, tmp_path, file)) == 0


def test_large_data_are_sampled_until_a_run_has_cached_them(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=1000)
    assert (found.source, found.exact, found.report.rows) == ("sample", False, 16)
    assert found.num_sequences == pytest.approx(100, rel=0.06)
    fill_cache(open_windows(tiny_model_dir, tmp_path, file, piece_bytes=1000))
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=1000)
    assert (found.source, found.num_sequences) == ("cache", 100)


def test_the_size_of_a_large_compressed_file_is_unknown(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl.gz", make_texts(range(1000)))
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=256)
    assert (found.source, found.num_sequences) == ("beginning", 16)
    assert not (tmp_path / "cache").exists(), "it is not read to its end"


@pytest.mark.parametrize(("eval_ratio", "count"), [(None, 100), (0.1, 92), (0.2, 75)])
def test_several_windows_are_estimated_from_the_first(
    tiny_model_dir: Path, tmp_path: Path, eval_ratio: float | None, count: int
) -> None:
    """Of the first window's 25 rows, 2 and 7 are held out."""
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    options = {"eval_ratio": eval_ratio} if eval_ratio else {}
    found = _estimate(tiny_model_dir, tmp_path, file, window_bytes=625, **options)
    assert (found.source, found.exact, found.report.rows, found.num_sequences) == ("window", False, 12, count)


def test_evaluation_rows_are_one_window(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    found = _estimate(tiny_model_dir, tmp_path, file, "data.eval", window_bytes=625)
    assert (found.exact, found.report.rows) == (True, 100)


def test_the_ratio_of_bad_rows_is_checked_only_if_all_rows_are_read(tiny_model_dir: Path, tmp_path: Path) -> None:
    """A malformed row is an error in any case."""
    file = write_rows(tmp_path / "a.jsonl", ["{"] * 15 + make_texts(range(40)))
    with pytest.raises(DataError, match="15 of 55 rows are rejected"):
        _estimate(tiny_model_dir, tmp_path, file, on_bad_row="quarantine")
    assert _estimate(tiny_model_dir, tmp_path, file, on_bad_row="quarantine", window_bytes=600).source == "window"
    with pytest.raises(DataError, match=r"a\.jsonl: line \d: "):
        _estimate(tiny_model_dir, tmp_path, file, window_bytes=600)


@pytest.mark.parametrize(("piece_bytes", "source"), [(2**20, "tokenized"), (256, "sample")])
def test_an_estimate_reads_the_same_rows(tiny_model_dir: Path, tmp_path: Path, piece_bytes: int, source: str) -> None:
    """With `max_rows`, the malformed row of the second file is not read."""
    write_rows(tmp_path / "a" / "1.jsonl", make_texts(range(60)))
    write_rows(tmp_path / "a" / "2.jsonl", ["{"])
    paths = [str(tmp_path / "a"), str(write_rows(tmp_path / "b.jsonl", make_texts(range(70))))]
    found = _estimate(tiny_model_dir, tmp_path, paths, max_rows=55, piece_bytes=piece_bytes)
    assert (found.source, found.num_sequences) == (source, 110)
    assert np.bincount(found.table.weights.sources).tolist() == [55, 55]
