"""Ray Data carries tokens as typed columns, and pieces keep their borders wherever it cuts its blocks."""

import logging
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.data.streaming.piece_tokenizer import PieceTokenizer
from raylm.data.streaming.pipeline import read_and_tokenize
from raylm.data.streaming.window_reader import WindowReader
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA
from raylm.errors import DataError
from tests.data.support import make_texts, open_windows, write_rows


@pytest.mark.parametrize("num_pieces", [2, 3], ids=["pieces share a block", "pieces span blocks"])
def test_ray_sees_a_typed_row_per_sequence_and_pieces_arrive_whole(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_pieces: int
) -> None:
    """KTO's rows depend on their neighbors, so moving a border would change the tokens."""
    import ray

    rows = [{"prompt": f"q{n}" * 20, "completion": f"a{n}", "label": n % 3 == 0, "unused": "x"} for n in range(30)]
    file = tmp_path / "a.parquet"
    pq.write_table(pa.Table.from_pylist(rows), file)
    (whole,) = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=2**20).pieces
    dataset = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=whole.num_bytes // num_pieces, max_seq_len=256)
    (slices,) = dataset.windows
    assert len(slices) == num_pieces
    executions = []
    monkeypatch.setattr("ray.data.Dataset.set_name", lambda self, name: executions.append(self))

    results = read_and_tokenize(slices, dataset.piece_source, ray.put(dataset.base), name="a", is_background=True)
    tables = {tokens.slice: tokens.table for tokens in results}

    tokenizer = PieceTokenizer(dataset.base)
    for slice_, read in zip(slices, dataset.piece_source.read_pieces(dataset.pieces), strict=True):
        assert set(tables[slice_]["reason"].to_pylist()) == {""}
        assert tables[slice_].to_pylist() == tokenizer.tokenize(slice_, read.content).table.to_pylist()
    output = executions[0].materialize()
    assert list(output.schema().base_schema)[:-1] == list(TOKENS_SCHEMA)
    assert output.count() == 30
    assert output.num_blocks() != num_pieces


def test_a_data_error_in_a_task_is_neither_wrapped_nor_logged(
    ray_cluster: Any,
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    import ray.data

    file = write_rows(tmp_path / "a.jsonl", make_texts(range(50)))
    dataset = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=512)
    assert len(dataset.pieces) > 1
    file.write_bytes(file.read_bytes()[:-5])
    monkeypatch.setattr(logging.getLogger(ray.data.__name__), "handlers", [caplog.handler])
    with pytest.raises(DataError) as caught:
        WindowReader(dataset, "test").read(0)
    assert type(caught.value) is DataError
    assert caught.value.where == dataset.pieces[-1].describe(str(file))
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
