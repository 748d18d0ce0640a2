"""The rows of objects as JSON. A `ray.data.Dataset` is in tests/integration/test_objects.py."""

import base64
import datetime
import io
import itertools
import json
import tempfile
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from PIL import Image

from raylm.data.formats.images import load_message_images
from raylm.data.schema import parse_image_reference
from raylm.errors import DataError
from tests.support.tables import read_dataset, save_object

ROWS = [
    {"messages": [{"role": "user", "content": "größer?\n"}], "id": 1},
    {"messages": [{"role": "assistant", "content": "ja", "train": False}], "id": None},
]


def convert(value: Any, *, max_rows: int | None = None, **columns: str) -> list[Any]:
    with tempfile.TemporaryDirectory() as folder:
        return read_dataset(save_object(value, Path(folder), max_rows=max_rows, **columns))


def test_each_kind_of_object_gives_the_same_rows() -> None:
    table = pa.Table.from_pylist(ROWS)
    dataset = datasets.Dataset(table)
    frames = [pd.DataFrame(ROWS), table.to_pandas(), table.to_pandas(types_mapper=pd.ArrowDtype)]
    formatted = [dataset.with_format("pandas"), dataset.to_iterable_dataset().with_format("arrow")]
    for value in (ROWS, table, dataset, *frames, *formatted):
        assert convert(value) == ROWS
        assert convert(value, max_rows=1) == ROWS[:1]


def test_a_dataset_keeps_its_indices_columns_and_transform() -> None:
    dataset = datasets.Dataset.from_dict({"text": ["a", "b", "c"], "id": [1, 2, 3]}).select([2, 0])
    assert convert(dataset.with_format("numpy", columns=["text"])) == [{"text": "c"}, {"text": "a"}]
    dataset.set_transform(lambda batch: {"text": [text.upper() for text in batch["text"]]})
    assert convert(dataset) == [{"text": "C"}, {"text": "A"}]


def test_an_endless_stream_ends_at_the_limit() -> None:
    stream = datasets.IterableDataset.from_generator(lambda: ({"id": number} for number in itertools.count()))
    assert convert(stream, max_rows=2) == [{"id": 0}, {"id": 1}]


def test_values_of_numpy_and_pandas() -> None:
    pairs = [
        (np.array([[1, 2]]), [[1, 2]]),
        (np.array([0.5, np.nan], dtype=np.float32), [0.5, None]),
        (np.bool_(True), True),
        (np.int64(2**62 + 1), 2**62 + 1),
        (pd.Period("2026-12"), "2026-12"),
        (pd.NA, None),
        (pd.NaT, None),
        (np.array(["2026-12-24", "NaT"], dtype="M8[ns]"), ["2026-12-24T00:00:00", None]),
        ({"when": [pd.Timestamp("2026-12-24")]}, {"when": ["2026-12-24T00:00:00"]}),
        (pd.Timestamp("2026-12-24", tz="UTC"), "2026-12-24T00:00:00+00:00"),
        (pd.Timestamp("2026-12-24 00:00:00.5"), "2026-12-24T00:00:00.500000"),
        (pd.Timestamp("2026-12-24 18:00"), "2026-12-24T18:00:00"),
        (datetime.date(2026, 12, 24), "2026-12-24"),
        ("half \ud800", "half \ud800"),
    ]
    assert convert([{"value": value} for value, _ in pairs]) == [{"value": expected} for _, expected in pairs]


def test_images_keep_their_pixels_and_files_their_bytes() -> None:
    pixels = np.arange(36, dtype=np.uint8).reshape(3, 4, 3)
    for row in convert([{"images": [pixels]}, {"images": [Image.fromarray(pixels)]}]):
        assert np.array_equal(load_message_images([row], "")[0], pixels)
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "JPEG")
    features = datasets.Features(images=datasets.List(datasets.Image()))
    dataset = datasets.Dataset.from_dict({"images": [[file.getvalue()]]}, features)
    assert convert(dataset) == [{"images": [{"bytes": f"data:;base64,{base64.b64encode(file.getvalue()).decode()}"}]}]
    assert convert(dataset.to_iterable_dataset()) == convert(dataset)
    generated = datasets.IterableDataset.from_generator(lambda: iter([{"images": [Image.fromarray(pixels)]}]), features)
    mapped = generated.map(lambda row: {"images": [row["images"][0].rotate(180)]}, features=features)
    reference = parse_image_reference(convert(mapped)[0]["images"][0])
    assert np.array_equal(load_message_images([{"images": [reference]}], "")[0], pixels[::-1, ::-1])
    assert isinstance(dataset[0]["images"][0], Image.Image)


def test_paths_of_images_are_relative_to_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def make_rows(path: str) -> list[dict[str, Any]]:
        parts = [{"type": "image_url", "image_url": {"url": path}}, {"type": "text", "value": "a.png"}]
        messages = [{"role": "user", "content": parts}]
        return [
            {"image": path, "prompt": "a.png"},
            {"images": [{"path": path}, "https://host/a.png"]},
            {"photo": path},
            {"messages": messages},
            {"messages": json.dumps(messages)},
        ]

    monkeypatch.chdir(tmp_path)
    assert convert(make_rows("a.png"), images="photo") == make_rows(str(tmp_path / "a.png"))
    assert convert([{"image": "ubuntu"}], prompt="image") == [{"image": "ubuntu"}]


def test_texts_and_tool_calls_that_look_like_image_parts_stay_as_they_are() -> None:
    value = {"type": "image", "path": "cat.png", "value": "a cat"}
    call = {"function": {"name": "draw", "arguments": value}}
    rows = [
        {"messages": [{"role": "assistant", "content": json.dumps([value]), "tool_calls": [call]}]},
        {"prompt": "List the files.", "completion": json.dumps([value])},
    ]
    assert convert(rows) == rows


def test_the_error_of_a_function_has_no_signature() -> None:
    def fail(row: object) -> None:
        raise OSError("cannot open 'https://host/a.parquet?X-Amz-Signature=SECRET'")

    with pytest.raises(DataError, match=r"OSError: cannot open 'https://host/a\.parquet") as caught:
        convert(datasets.Dataset.from_list([{"text": "a"}]).to_iterable_dataset().map(fail))
    assert "SECRET" not in str(caught.value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([{"a": 1}, {"a": 1, "b": [{1}]}], r"data.train.1: row 1: column 'b' has a value that .*: set \{1\}"),
        (pd.DataFrame({"a": [1.0, 2.0, 1j]}, dtype=object), "row 2: column 'a' .*: complex 1j"),
        ([{"a": 1}, "a.jsonl"], "row 1: has the type str"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "has 2 columns named 'a'"),
        (pd.DataFrame({"text": []}), "data.train.1: has no rows"),
        ([], "data.train.1: has no rows"),
    ],
)
def test_errors_name_the_setting_the_row_and_the_column(value: Any, message: str) -> None:
    with pytest.raises(DataError, match=message):
        convert(value)
