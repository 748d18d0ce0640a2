"""The number of sequences before a run: exact if that is quick, and otherwise estimated. None of it needs Ray."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from raylm.data.inspection.estimate import DatasetEstimate, estimate_dataset
from raylm.errors import DataError
from tests.data.support import (
    fill_cache,
    make_data_config,
    make_texts,
    open_train,
    open_windows,
    write_rows,
)


@pytest.fixture(autouse=True)
def small_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.data.inspection.estimate.SAMPLE_ROWS", 16)


def _estimate(model: Path, folder: Path, train: Any, where: str = "data.train", **options: Any) -> DatasetEstimate:
    config = make_data_config(folder, train, **options)
    return estimate_dataset(open_train(config, model), is_validation=where == "data.eval")


def test_small_data_are_tokenized_once(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    for source in ("tokenized", "cache"):
        found = _estimate(tiny_model_dir, tmp_path, file)
        assert (found.source, found.exact, found.num_sequences) == (source, True, 100)
    assert fill_cache(open_windows(tiny_model_dir, tmp_path, file)) == 0


def test_large_data_are_sampled_until_a_run_has_cached_them(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=1000)
    assert (found.source, found.exact, found.num_sequences) == ("sample", False, 100)
    assert found.report.rows < 20
    fill_cache(open_windows(tiny_model_dir, tmp_path, file, piece_bytes=1000))
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=1000)
    assert (found.source, found.num_sequences) == ("cache", 100)


@pytest.mark.parametrize("suffix", [".jsonl", ".jsonl.gz", ".csv", ".parquet"])
def test_a_file_sorted_by_length_is_counted_exactly(
    tiny_model_dir: Path, tmp_path: Path, suffix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.data.inspection.estimate.SAMPLE_ROWS", 400)
    frame = pd.DataFrame({"text": ["a"] * 1500 + ["ab " * 15] * 500})
    file = tmp_path / f"a{suffix}"
    writers = {".csv": partial(frame.to_csv, index=False), ".parquet": frame.to_parquet}
    writers.get(suffix, partial(frame.to_json, orient="records", lines=True))(file)
    found = _estimate(tiny_model_dir, tmp_path, file, piece_bytes=8000)
    exact = _estimate(tiny_model_dir, tmp_path, file)
    assert (found.source, exact.source, found.num_sequences) == ("sample", "tokenized", 2000)
    assert found.scale * found.table.lengths.sum() == pytest.approx(exact.table.lengths.sum(), rel=0.03)


def test_a_very_large_dataset_is_estimated_from_some_files(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The malformed files aren't read, and the small dataset keeps its share of the mix."""
    monkeypatch.setattr("raylm.data.inspection.estimate.MAX_COUNTED_BYTES", 2500)
    for number in range(8):
        write_rows(tmp_path / "a" / f"{number}.jsonl", make_texts(range(50)) if number % 4 == 2 else ["{" * 24] * 50)
    paths = [str(tmp_path / "a"), str(write_rows(tmp_path / "b.jsonl", make_texts(range(100))))]
    for _ in range(2):
        found = _estimate(tiny_model_dir, tmp_path, paths)
        assert (found.source, found.exact, found.num_sequences) == ("files", False, 500)
        assert found.scale * found.table.sum_weighted(found.table.weights.sources) == pytest.approx(100)


def test_a_small_dataset_with_a_large_weight_keeps_its_tokens(tiny_model_dir: Path, tmp_path: Path) -> None:
    large = write_rows(tmp_path / "a.jsonl", make_texts(range(2000)))
    small = {"path": str(write_rows(tmp_path / "b.jsonl", [{"text": "ab " * 18}] * 3)), "weight": 200}
    found = _estimate(tiny_model_dir, tmp_path, [str(large), small], piece_bytes=8000)
    exact = _estimate(tiny_model_dir, tmp_path, [str(large), small])
    assert (found.source, found.num_sequences) == ("sample", 2003)
    tokens = found.scale * found.table.sum_weighted(found.table.lengths)
    assert tokens == pytest.approx(exact.table.sum_weighted(exact.table.lengths), rel=0.03)


def test_held_out_rows_are_left_out_of_a_sample(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.data.inspection.estimate.SAMPLE_ROWS", 400)
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(1000)))
    found = _estimate(tiny_model_dir, tmp_path, file, window_bytes=10_000, eval_ratio=0.2)
    exact = _estimate(tiny_model_dir, tmp_path, file, eval_ratio=0.2)
    assert (found.source, found.num_sequences) == ("sample", pytest.approx(exact.num_sequences, rel=0.08))


def test_evaluation_rows_are_one_window(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", make_texts(range(100)))
    found = _estimate(tiny_model_dir, tmp_path, file, "data.eval", window_bytes=625)
    assert (found.exact, found.report.rows) == (True, 100)


def test_the_ratio_of_bad_rows_is_checked_only_if_all_rows_are_read(tiny_model_dir: Path, tmp_path: Path) -> None:
    """A malformed row is an error in any case."""
    file = write_rows(tmp_path / "a.jsonl", ["{"] * 15 + make_texts(range(40)))
    with pytest.raises(DataError, match="15 of 55 rows are rejected"):
        _estimate(tiny_model_dir, tmp_path, file, on_bad_row="quarantine")
    assert _estimate(tiny_model_dir, tmp_path, file, on_bad_row="quarantine", window_bytes=600).source == "sample"
    with pytest.raises(DataError, match=r"a\.jsonl: line \d+: "):
        _estimate(tiny_model_dir, tmp_path, file, window_bytes=600)


@pytest.mark.parametrize(("piece_bytes", "source"), [(2**20, "tokenized"), (256, "sample")])
def test_an_estimate_reads_the_same_rows(tiny_model_dir: Path, tmp_path: Path, piece_bytes: int, source: str) -> None:
    """With `max_rows`, the malformed row of the second file is not read."""
    write_rows(tmp_path / "a" / "1.jsonl", make_texts(range(60)))
    write_rows(tmp_path / "a" / "2.jsonl", ["{"])
    paths = [str(tmp_path / "a"), str(write_rows(tmp_path / "b.jsonl", make_texts(range(70))))]
    found = _estimate(tiny_model_dir, tmp_path, paths, max_rows=55, piece_bytes=piece_bytes)
    assert (found.source, found.num_sequences) == (source, 110)
    assert np.mean(found.table.weights.sources) == pytest.approx(0.5, abs=0.1)
