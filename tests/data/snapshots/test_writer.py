"""The files of a snapshot depend only on its rows."""

from pathlib import Path

import pyarrow.parquet as pq
import pytest

from raylm.data.snapshots import writer as snapshot_writer
from raylm.errors import DataError
from tests.support.tables import read_dataset, read_files, save_object

ROWS = [{"text": f"row {number:03}"} for number in range(30)]
ROW_BYTES = len('{"text": "row 000"}\n')


@pytest.mark.parametrize("file_bytes", [10 * ROW_BYTES, 10 * ROW_BYTES + 7])
def test_the_same_rows_in_other_chunks_give_the_same_files(
    file_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_writer, "FILE_BYTES", file_bytes)
    first = save_object(ROWS, tmp_path / "first")
    assert len(list(first.glob("*.parquet"))) == 3
    assert read_dataset(first) == ROWS
    for chunk_bytes in (1, 70, 250):
        monkeypatch.setattr("raylm.data.snapshots.chunks.CHUNK_BYTES", chunk_bytes)
        assert read_files(save_object(ROWS, tmp_path / str(chunk_bytes)).parent) == read_files(first.parent)
    assert save_object(ROWS[::-1], tmp_path).name != first.name


def test_a_snapshot_is_compressed_in_small_row_groups(tmp_path: Path) -> None:
    (file,) = save_object([{"text": "a" * 2**16}] * 48, tmp_path).glob("*.parquet")
    assert pq.read_metadata(file).num_row_groups == 3
    assert file.stat().st_size < 2**16


@pytest.mark.parametrize("missing", ["_MANIFEST", "part-000002.parquet"])
def test_an_incomplete_snapshot_is_refused_until_it_is_saved_again(
    missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_writer, "FILE_BYTES", 10 * ROW_BYTES)
    snapshot = save_object(ROWS, tmp_path)
    (snapshot / missing).unlink()
    with pytest.raises(DataError, match="missing or incomplete"):
        read_dataset(snapshot)
    save_object(ROWS, tmp_path)
    assert read_dataset(snapshot) == ROWS
