"""Reads the rows of a Python object, or of one block of a `ray.data.Dataset`, as JSON.

table_rows.py converts the values. Image paths also become absolute here, because in a file they would be relative to
the file.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from pydantic import JsonValue

from raylm.config.data import find_object_type
from raylm.data.detection.columns import FORMAT_KEYS
from raylm.data.detection.image_columns import find_image_columns
from raylm.data.detection.resolve import NUM_FIRST_ROWS
from raylm.data.files.listing import is_image
from raylm.data.files.table_rows import (
    SLICE_ROWS,
    KeyPath,
    build_decoder,
    convert_row,
    drop_padding,
    dump_row,
    find_typed_values,
    iterate_column,
    iterate_table,
    join_columns,
)
from raylm.data.formats.images import locate_image
from raylm.data.formats.renaming import IMAGE_KEYS, Columns, fold_name, get_mapped_columns
from raylm.data.problems import RowProblem
from raylm.data.row_json import dump_json
from raylm.data.schema import IMAGE_PART_KEYS, parse_if_json

if TYPE_CHECKING:
    import datasets
    import pandas as pd


def encode_object(
    value: object, columns: Columns, working_dir: str, typed: dict[KeyPath, str] | None = None, *, plain: bool = False
) -> Iterator[str]:
    """Yields each row of an object as a line of JSON.

    Errors from the user's functions pass through.

    Args:
        columns: The dataset's `columns`.
        working_dir: The folder that image paths are relative to.
        typed: Receives an example from each place where the first rows have numbers, booleans or times.
        plain: `data.plain_values`.

    Raises:
        RowProblem: A row can't be encoded.
    """
    image_columns = get_mapped_columns({key: columns[key] for key in IMAGE_KEYS if key in columns})
    mapped_columns = frozenset(map(fold_name, get_mapped_columns(columns)))
    image_columns |= set(IMAGE_KEYS) - mapped_columns
    locator = _ImageLocator(frozenset(map(fold_name, image_columns)), mapped_columns, working_dir)
    for index, row in enumerate(_iterate_rows(value, plain)):
        if not isinstance(row, Mapping):
            raise RowProblem(f"has the type {type(row).__name__}.", "Each row must be a dict.")
        images = {column: _as_images(row[column]) for column in row if fold_name(str(column)) in locator.image_columns}
        converted = convert_row({**row, **images}, plain)
        if typed is not None and index < NUM_FIRST_ROWS:
            for path, text in find_typed_values(row):
                typed.setdefault(path, text)
        yield dump_row({column: locator.locate(column, cell) for column, cell in converted.items()})


def _iterate_rows(value: Any, plain: bool) -> Iterator[object]:
    match find_object_type(value):
        case "pyarrow.Table":
            return iterate_table(value, plain)
        case "pandas.DataFrame":
            return join_columns(list(value.columns), [_iterate_series(series, plain) for _, series in value.items()])
        case "datasets.Dataset":
            return _iterate_dataset(value, plain)
        case "datasets.IterableDataset":
            return _iterate_stream(value, plain)
    return iter(value)


def _iterate_series(series: "pd.Series", plain: bool) -> Iterator[object]:
    import pandas as pd

    if isinstance(series.dtype, pd.ArrowDtype) or series.dtype == np.float32:
        return iterate_column(pa.array(series), plain)
    if pd.api.types.is_datetime64_dtype(series) and series.equals(series.dt.normalize()):  # pandas shows only dates
        return iter(series.dt.date)
    return iter(series)


def _iterate_dataset(dataset: "datasets.Dataset", plain: bool) -> Iterator[object]:
    """Images stay undecoded, because saving a decoded photo without loss takes ten times the space."""
    row_format = dataset.format
    if row_format["type"] == "custom":  # `set_transform`
        return _drop_row_padding(dataset, plain)
    columns = None if row_format["output_all_columns"] else row_format["columns"]
    tables = dataset.with_format("arrow", columns).iter(SLICE_ROWS)
    return (row for table in tables for row in iterate_table(table, plain))


def _iterate_stream(stream: "datasets.IterableDataset", plain: bool) -> Iterator[object]:
    """A stream isn't read as Arrow, which fails if Python code yields ragged rows."""
    stream = stream.with_format(None)
    if stream.features:
        decoders = {field.name: build_decoder(field.type, plain) for field in stream.features.arrow_schema}
        unknown = partial(drop_padding, padded=plain)
        rows = stream.decode(False)
        return ({name: decoders.get(name, unknown)(cell) for name, cell in row.items()} for row in rows)
    was_never_a_table = stream.info.builder_name == "generator" and not stream.info.dataset_size
    return iter(stream) if was_never_a_table else _drop_row_padding(stream, plain)


def _drop_row_padding(rows: Iterable[Mapping[str, Any]], plain: bool) -> Iterator[object]:
    return ({column: drop_padding(cell, plain) for column, cell in row.items()} for row in rows)


@dataclass(frozen=True, slots=True)
class _ImageLocator:
    """Makes image paths absolute, in image columns and in messages."""

    image_columns: frozenset[str]
    mapped_columns: frozenset[str]
    working_dir: str

    def locate(self, column: str, value: JsonValue) -> JsonValue:
        """Returns a column's value with absolute image paths."""
        if fold_name(column) in self.image_columns or self._names_images(column, value):
            return self._locate_images(value)
        if isinstance(value, str) and value[:1] == "[" and '"image' in value:  # messages as JSON text
            parsed = parse_if_json(value)
            located = self._locate_in_messages(parsed)
            return value if located == parsed else dump_json(located)
        return self._locate_in_messages(value)

    def _names_images(self, column: str, value: JsonValue) -> bool:
        """Whether a cell names image files that exist. It's judged alone, so any other cell may be text."""
        paths = value if isinstance(value, list) else [value]
        if fold_name(column) in self.mapped_columns or not paths or not isinstance(paths[0], str):
            return False
        if not is_image(paths[0]) or fold_name(column) in FORMAT_KEYS:
            return False
        folder = f"{self.working_dir}/"
        return os.path.isfile(locate_image(paths[0], folder)) and bool(find_image_columns([{column: value}], folder))

    def _locate_in_messages(self, value: JsonValue) -> JsonValue:
        if isinstance(value, list):
            return [self._locate_in_messages(item) for item in value]
        if not isinstance(value, dict):
            return value
        if "role" in value or "from" in value:
            return value | {key: self._locate_parts(value[key]) for key in ("content", "value") if key in value}
        return {key: self._locate_in_messages(item) for key, item in value.items()}

    def _locate_parts(self, content: JsonValue) -> JsonValue:
        """Returns the content of a message with absolute paths in its image parts."""
        if isinstance(content, list):
            return [self._locate_parts(part) for part in content]
        if isinstance(content, dict) and content.get("type") in ("image", "image_url"):
            return content | {key: self._locate_images(content[key]) for key in IMAGE_PART_KEYS if key in content}
        return content

    def _locate_images(self, value: JsonValue) -> JsonValue:
        """Returns references of images, in any form that a row may have, with absolute paths."""
        if isinstance(value, str) and value[:1] == "[":
            value = parse_if_json(value)
        if isinstance(value, list):
            return [self._locate_images(item) for item in value]
        if isinstance(value, dict) and not value.get("bytes"):
            return value | {key: self._locate_images(value[key]) for key in ("path", "url") if key in value}
        if isinstance(value, str) and value:
            return locate_image(value, f"{self.working_dir}/")
        return value


def _as_images(value: object) -> object:
    """Returns an image column's value with images in place of pixel arrays, such as the arrays from
    `ray.data.read_images`: (height, width) or (height, width, channels), uint8."""
    from PIL import Image

    if isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype == object):
        return [_as_images(item) for item in value]
    if hasattr(value, "__array__") and not isinstance(value, Image.Image):
        pixels = np.asarray(value)
        if pixels.dtype == np.uint8 and pixels.ndim in (2, 3):
            return Image.fromarray(pixels)
    return value
