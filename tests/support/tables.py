"""One table with every kind of column, the JSON that it must become, and helpers to read snapshots."""

import datetime
import json
import math
import uuid
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa

from raylm.config.data import SourceConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.files.readers import read_rows
from raylm.data.snapshots.folders import SnapshotFolder
from raylm.data.snapshots.objects import DataObject

_EVENING = datetime.datetime(2026, 12, 24, 18)
_MESSAGES = [
    [{"role": "assistant", "content": None, "tool_calls": [{"name": "write", "arguments": {"content": "a"}}]}],
    [{"role": "assistant", "content": "Sure.", "tool_calls": [{"name": "assign", "arguments": {"owner": "b"}}]}],
]
_UUID = "12345678-1234-5678-1234-567812345678"

COLUMNS: dict[str, tuple[pa.Array, list[Any]]] = {
    "string": (pa.array(["größer?\n", None]), ["größer?\n", None]),
    "large_string": (pa.array(["a", ""], pa.large_string()), ["a", ""]),
    "string_view": (pa.array([["a"], []], pa.large_list(pa.string_view())), [["a"], []]),
    "category": (pa.array(["a", "a"]).dictionary_encode(), ["a", "a"]),
    "integer": (pa.array([2**62 + 1, 0]), [2**62 + 1, 0]),
    "boolean": (pa.array([True, None]), [True, None]),
    "nothing": (pa.nulls(2), [None, None]),
    "nan": (pa.array([0.5, math.nan]), [0.5, None]),
    "infinity": (pa.array([math.inf, -math.inf]), ["Infinity", "-Infinity"]),
    "single": (pa.array([3.8, None], pa.float32()), [3.8, None]),
    "singles": (pa.array([[3.8], []], pa.list_(pa.float32())), [[3.8], []]),
    "half": (pa.array([0.5, 2.0], pa.float16()), [0.5, 2.0]),
    "decimal": (pa.array([Decimal("12.50"), None]), [12.5, None]),
    "whole_decimal": (pa.array([Decimal(10**20 + 1), None]), [10**20 + 1, None]),
    "timestamp": (pa.array([_EVENING, None], pa.timestamp("ns")), ["2026-12-24T18:00:00", None]),
    "zoned": (pa.array([_EVENING, None], pa.timestamp("us", "UTC")), ["2026-12-24T18:00:00+00:00", None]),
    "timestamps": (pa.array([[_EVENING], []], pa.list_(pa.timestamp("ns"))), [["2026-12-24T18:00:00"], []]),
    "date": (pa.array([_EVENING.date(), None]), ["2026-12-24", None]),
    "time": (pa.array([_EVENING.time(), None]), ["18:00:00", None]),
    "duration": (pa.array([datetime.timedelta(minutes=1.5), None]), [90.0, None]),
    "binary": (pa.array([b"\xff", None]), ["data:;base64,/w==", None]),
    "binary_text": (pa.array(["é".encode(), b"BM\0"]), ["é", "data:;base64,Qk0A"]),
    "floats": (pa.array([[0.5, math.nan], None]), [[0.5, None], None]),
    "embedding": (pa.array([[1, 2], [3, 4]], pa.list_(pa.int8(), 2)), [[1, 2], [3, 4]]),
    "messages": (pa.array(_MESSAGES), _MESSAGES),
    "struct": (pa.array([{"a": 1}, {"b": _EVENING.date()}]), [{"a": 1, "b": None}, {"a": None, "b": "2026-12-24"}]),
    "json": (pa.array(['{"owner": null}', None], pa.json_()), [{"owner": None}, None]),
    "map": (pa.array([[("owner", None)], []], pa.map_(pa.string(), pa.string())), [{"owner": None}, {}]),
    "uuid": (pa.array([uuid.UUID(_UUID).bytes, None], pa.uuid()), [_UUID, None]),
    "end_of_time": (pa.array([2**31 - 1, 0], pa.date32()), [2**31 - 1, "1970-01-01"]),
}
TABLE = pa.table({name: array for name, (array, _) in COLUMNS.items()})


def assert_converted(rows: list[Any], table: pa.Table) -> None:
    """Compares as text, in which 1, 1.0 and true differ. table: some columns of TABLE."""
    actual = {name: json.dumps([row[name] for row in rows]) for name in rows[0]}
    assert actual == {name: json.dumps(COLUMNS[name][1]) for name in table.column_names}


def read_dataset(path: Path | str) -> list[Any]:
    """Returns the rows of a file or folder, with the problem in place of each bad row."""
    rows = [
        row
        for file in open_dataset([SourceConfig(path=str(path))], Use.CORPUS, "data").files
        for row in read_rows(file.path, file.options)
    ]
    return [json.loads(row.text) if row.text else row.problem for row in rows]


def save_object(value: Any, folder: Path, *, max_rows: int | None = None, **columns: str) -> Path:
    """Saves an object as `data.train.1`, and returns its snapshot."""
    return Path(SnapshotFolder(folder).save_object(DataObject("data.train", 1, value, columns), max_rows=max_rows).path)


def read_files(folder: Path) -> dict[str, bytes]:
    """Returns the content of all files below a folder, by relative path."""
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}
