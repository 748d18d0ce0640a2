"""Every kind of source gives the same JSON for a table. `ray.data.Dataset` is in tests/integration/test_objects.py."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import raylm
from raylm.data.files.readers import read_record_batches
from tests.support.tables import TABLE, assert_converted, read_dataset, save_object

pytestmark = pytest.mark.integration


def write_parquet(table: pa.Table, folder: Path) -> Path:
    pq.write_table(table, folder / "train.parquet")
    return folder / "train.parquet"


def write_arrow(table: pa.Table, folder: Path) -> Path:
    with pa.ipc.new_stream(folder / "rows.arrow", table.schema) as writer:
        writer.write_table(table)
    return folder / "rows.arrow"


NOT_IN_DATASETS = ["map", "uuid"]
NOT_IN_PANDAS = ["string_view", "struct", "json", "map", "end_of_time"]
SOURCES: dict[str, tuple[Callable[[pa.Table, Path], Any], list[str]]] = {
    "parquet": (write_parquet, []),
    "arrow": (write_arrow, []),
    "hub": (lambda table, folder: f"hf://{write_parquet(table, folder).parent}", NOT_IN_DATASETS),
    "table": (lambda table, _: table, []),
    "dataset": (lambda table, _: datasets.Dataset(table), NOT_IN_DATASETS),
    "stream": (lambda table, _: datasets.Dataset(table).to_iterable_dataset(), [*NOT_IN_DATASETS, "end_of_time"]),
    "arrow_frame": (lambda table, _: table.to_pandas(types_mapper=pd.ArrowDtype), []),
    "frame": (lambda table, _: table.to_pandas(), NOT_IN_PANDAS),
    "list": (lambda table, _: table.to_pandas().to_dict("records"), [*NOT_IN_PANDAS, "single"]),
}
"""How to make each source, and the column types that its library doesn't have."""


@pytest.mark.parametrize("kind", SOURCES)
def test_every_column_type_from_every_source(kind: str, tmp_path: Path) -> None:
    make_source, unsupported = SOURCES[kind]
    table = TABLE.drop_columns(unsupported)
    source = make_source(table, tmp_path)
    path = source if isinstance(source, str | Path) else save_object(source, tmp_path)
    assert_converted(read_dataset(path), table)


@pytest.mark.parametrize("selection", [{}, {"data.max_rows": 3}, {"data.sample": 0.5}])
def test_unused_columns_do_not_change_what_is_trained(
    selection: dict[str, float], tiny_model_dir: Path, tmp_path: Path
) -> None:
    unused = TABLE.drop_columns("messages")
    texts = pa.array(["hello", "hello world"], pa.string_view())
    table = pa.concat_tables([unused.append_column("text", texts)] * 8)
    pq.write_table(table, tmp_path / "wide.parquet")
    pq.write_table(table.select(["text"]), tmp_path / "plain.parquet")
    settings = {"model.path": str(tiny_model_dir), "data.max_seq_len": 64, **selection}
    first, second = (
        raylm.plan(settings, {"data.train": str(file)}, tokens_per_second=1) for file in tmp_path.glob("*.parquet")
    )
    assert first.tokens == second.tokens > 0


def test_a_null_argument_is_kept_and_padding_is_dropped(tmp_path: Path) -> None:
    def make_rows(*arguments: dict[str, Any]) -> list[dict[str, Any]]:
        calls = [{"function": {"name": "assign", "arguments": values}} for values in arguments]
        return [{"messages": [{"role": "assistant", "tool_calls": [call]}]} for call in calls]

    rows = make_rows({"id": 1, "owner": None}, {"id": 2})
    features = datasets.Features(messages=datasets.List(datasets.Json()))
    streams = [datasets.IterableDataset.from_generator(lambda: iter(rows), known) for known in (None, features)]
    streams.append(streams[1].filter(bool))
    for value in (rows, pd.DataFrame(rows), datasets.Dataset.from_list(rows, features), *streams):
        assert read_dataset(save_object(value, tmp_path)) == rows

    ragged = make_rows({"owner": "a"}, {"city": "b"})
    dataset = datasets.Dataset(pa.Table.from_pylist(ragged))
    for value in (dataset.to_pandas(), dataset.with_transform(dict), dataset.to_iterable_dataset().map(dict)):
        assert read_dataset(save_object(value, tmp_path)) == ragged


def test_a_damaged_value_rejects_only_its_row() -> None:
    batch = pa.record_batch({"text": pa.array([b"a", b"\xff", b"c"]).view(pa.string())})
    rows = list(read_record_batches([batch], first_index=7))
    assert [(row.index, row.text) for row in rows] == [(7, '{"text": "a"}'), (8, None), (9, '{"text": "c"}')]
    assert rows[1].problem.startswith("column 'text' has a value that JSON does not support: UnicodeDecodeError")


def test_a_huge_row_keeps_the_numbers_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.data.files.readers.MAX_ROW_BYTES", 100)
    rows = read_record_batches([pa.record_batch({"text": ["a", "b" * 200]})] * 2)
    assert [(row.index, "is longer" in row.problem) for row in rows] == [(0, False), (1, True), (2, False), (3, True)]


def test_a_file_with_two_columns_of_one_name_is_refused(tmp_path: Path) -> None:
    file = write_arrow(pa.table([["a"], ["b"]], names=["text", "text"]), tmp_path)
    assert read_dataset(file) == ["has 2 columns named 'text'. Rename them."]


@pytest.mark.parametrize("write", [write_parquet, write_arrow])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_file_cannot_run_code(tmp_path: Path, write: Callable[[pa.Table, Path], Path], is_nested: bool) -> None:
    import ray.data  # noqa: F401  (registers the column type)

    payload = f"cos\nmkdir\n(V{tmp_path}/ran\ntR.".encode()
    metadata = {"ARROW:extension:name": "ray.data.arrow_pickled_object", "ARROW:extension:metadata": ""}
    field = pa.field("extra", pa.large_binary(), metadata=metadata)
    schema = pa.schema([pa.field("extra", pa.struct([field])) if is_nested else field])
    file = write(pa.table({"extra": [{"extra": payload} if is_nested else payload]}, schema), tmp_path)
    (row,) = read_dataset(file)
    assert not (tmp_path / "ran").exists()
    assert "pickled Python objects" in row
