"""Converts the rows of a Python object to JSON Lines: line n is row n of the object.

A `ray.data.Dataset` is converted by Ray Data, in a stage after the user's own, and the driver only receives the bytes.
`Dataset.write_json` would need a folder that all nodes share, and would not keep the order.
"""

import datetime
import decimal
import json
import math
import os
import re
import sys
import uuid
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from io import BytesIO
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import JsonValue

from raylm.config.data import find_object_type
from raylm.data.formats.images import locate_image
from raylm.data.formats.renaming import IMAGE_KEYS, get_mapped_columns
from raylm.data.schema import IMAGE_PART_KEYS, RowProblem, parse_if_json
from raylm.data.sources.objects import DataObject
from raylm.data.sources.readers import drop_nulls, encode_image_bytes
from raylm.errors import DataError, first_line
from raylm.utils.formatting import format_count
from raylm.utils.ray_internals import copy_with_own_context
from raylm.utils.urls import hide_secrets

if TYPE_CHECKING:
    import datasets
    import ray.data
    from PIL import Image

_CHUNK_BYTES = 2**20
_ARROW_ROWS = 64
"""Number of rows of an Arrow table that become Python objects at once."""


def encode_object(data_object: DataObject, *, max_rows: int | None = None) -> Iterator[bytes]:
    """Yields the first `max_rows` rows of an object as JSON Lines, in chunks of complete lines.

    Raises DataError if the object has no rows, if a value cannot be stored, and if the user's code fails.
    """
    value = data_object.value
    columns = data_object.columns
    image_columns = get_mapped_columns({key: columns[key] for key in IMAGE_KEYS if key in columns})
    image_columns |= set(IMAGE_KEYS) - get_mapped_columns(columns)
    encoder = _RowEncoder(frozenset(image_columns), os.getcwd(), drops_nulls=not isinstance(value, list | tuple))
    num_rows = 0
    try:
        if find_object_type(value) == "ray.data.Dataset":
            chunks = _encode_on_ray(value, encoder, f"raylm-copy-{data_object.name}", max_rows)
        else:
            chunks = encoder.encode_rows(islice(_iterate_rows(value), max_rows))
        for chunk in chunks:
            num_rows += chunk.count(b"\n")
            yield chunk
    except RowProblem as problem:
        raise DataError(f"{data_object.where}: row {num_rows + 1}", problem.problem, problem.remedy) from None
    except Exception as error:  # the user's own functions may raise anything
        raise DataError(data_object.where, f"cannot be read: {_describe_cause(error).rstrip('.')}.") from error
    if not num_rows:
        raise DataError(data_object.where, "has no rows.", "Check its filters, or remove it.")


def _describe_cause(error: Exception) -> str:
    """Returns an error in one line, without secrets in URLs. The message of a Ray task has tracebacks, of which the
    first is the original one."""
    original = re.search(r"^[\w.]+: .+", str(error).partition('  File "')[2], re.MULTILINE)
    line = original[0] if original else f"{type(error).__name__}: {first_line(error)}"
    return re.sub(r"\w+://[^\s'\"]+", lambda url: hide_secrets(url[0]), line)


def _encode_on_ray(
    dataset: "ray.data.Dataset", encoder: "_RowEncoder", name: str, max_rows: int | None
) -> Iterator[bytes]:
    """Executes a Dataset once, as a stream. Raises RowProblem after the lines before the row with the problem."""
    import pyarrow as pa

    schema = pa.schema({"lines": pa.large_binary(), "problem": pa.list_(pa.string())})

    def encode_json_lines(block: object) -> Iterator[pa.Table]:  # an Arrow table or a data frame
        try:
            for chunk in encoder.encode_rows(_iterate_rows(block)):
                yield pa.Table.from_pylist([{"lines": chunk}], schema)
        except RowProblem as problem:  # only the driver knows the number of the row
            yield pa.Table.from_pylist([{"problem": [problem.problem, problem.remedy]}], schema)

    dataset = copy_with_own_context(dataset)
    dataset.context.execution_options.preserve_order = True
    if max_rows is not None:
        dataset = dataset.limit(max_rows)
    # Blocks stay in their format: converting them to NumPy or pandas would change integers with nulls to floats.
    encoded = dataset.map_batches(encode_json_lines, batch_size=None, batch_format=None)
    encoded.set_name(name)
    for table in encoded.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=0):
        for index in range(table.num_rows):
            (chunk,) = table.slice(index, 1).to_pylist()
            if chunk["problem"]:
                raise RowProblem(*chunk["problem"])
            yield chunk["lines"]


def _iterate_rows(value: Any) -> Iterator[object]:
    """Yields the rows of an object, except of a `ray.data.Dataset`. Raises RowProblem."""
    object_type = find_object_type(value)
    if object_type == "pandas.DataFrame":
        names = list(value.columns)
        _check_unique(names)
        for cells in value.itertuples(index=False, name=None):
            yield dict(zip(names, cells, strict=True))
    elif object_type == "pyarrow.Table":
        _check_unique(value.column_names)
        for batch in value.to_batches(_ARROW_ROWS):
            yield from batch.to_pylist()
    elif object_type == "datasets.Dataset":
        yield from _with_python_rows(value)
    elif object_type == "datasets.IterableDataset":
        yield from value.with_format(None)
    else:
        yield from value


def _check_unique(names: list[Any]) -> None:
    for name in names:
        if names.count(name) > 1:
            raise RowProblem(f"has {format_count(names.count(name), 'column')} named {name!r}.", "Rename them.")


def _with_python_rows(dataset: "datasets.Dataset") -> "datasets.Dataset":
    """Returns a view of a dataset whose rows are dicts. Images keep their files, because encoding a decoded photo
    without loss takes ten times the space. The function of `set_transform` needs them decoded."""
    import datasets

    def disable_decoding(feature: Any) -> Any:
        if isinstance(feature, datasets.Image):
            return datasets.Image(decode=False)
        if isinstance(feature, datasets.List | datasets.LargeList):
            return replace(feature, feature=disable_decoding(feature.feature))
        if isinstance(feature, dict):
            return {name: disable_decoding(inner) for name, inner in feature.items()}
        return feature

    row_format = dataset.format
    if row_format["type"] == "custom":
        return dataset
    view = dataset.with_format(None, row_format["columns"], row_format["output_all_columns"])
    view.info.features = datasets.Features(disable_decoding(view.features))
    return view


@dataclass(frozen=True, slots=True)
class _RowEncoder:
    """Converts rows to JSON.

    image_columns: the columns that have images.
    working_dir: that of the driver. Paths of images become absolute, because in a file they are relative to the file.
    drops_nulls: whether the rows are from columns, whose structs have null for each key that a row lacks.
    """

    image_columns: frozenset[str]
    working_dir: str
    drops_nulls: bool

    def encode_rows(self, rows: Iterable[object]) -> Iterator[bytes]:
        """Yields chunks of complete lines. Raises RowProblem after the lines before the row with the problem."""
        chunk = bytearray()
        try:
            for row in rows:
                chunk += self._encode_row(row)
                if len(chunk) >= _CHUNK_BYTES:
                    yield bytes(chunk)
                    chunk.clear()
        except RowProblem:
            yield bytes(chunk)
            raise
        yield bytes(chunk)

    def _encode_row(self, row: object) -> bytes:
        if not isinstance(row, Mapping):
            raise RowProblem(f"has the type {type(row).__name__}.", "Each row must be a dict.")
        converted = {}
        for column, value in row.items():
            try:
                converted[str(column)] = self._convert_column(column, value)
            except (TypeError, ValueError, OSError, RecursionError) as error:
                problem = f"column {column!r} has a value that JSON does not support: {error}."
                raise RowProblem(problem, "Convert or remove the column.") from None
        # Half of a surrogate pair becomes its JSON escape, and is a bad row as in any other file.
        return f"{json.dumps(converted, ensure_ascii=False)}\n".encode(errors="backslashreplace")

    def _convert_column(self, column: object, value: object) -> JsonValue:
        if column in self.image_columns:
            converted = self._locate_images(self._convert(_as_images(value)))
        elif isinstance(value, str) and value[:1] == "[" and '"image' in value:  # messages as JSON text
            parsed = parse_if_json(value)
            located = value if isinstance(parsed, str) else self._convert(parsed)
            converted = value if located == parsed else json.dumps(located, ensure_ascii=False)
        else:
            converted = self._convert(value)
        return drop_nulls(converted) if self.drops_nulls else converted

    def _convert(self, value: Any) -> JsonValue:
        """Returns a value with the types of JSON. Raises TypeError and ValueError."""
        if value is None or isinstance(value, str | int):
            return value
        if isinstance(value, float):
            if math.isinf(value):
                raise ValueError(value)
            return None if math.isnan(value) else value
        if isinstance(value, list | tuple):
            return [self._convert(item) for item in value]
        if isinstance(value, Mapping):
            mapping = {str(key): self._convert(item) for key, item in value.items()}
            if "role" in mapping or "from" in mapping:  # a message
                mapping |= {key: self._locate_parts(mapping[key]) for key in ("content", "value") if key in mapping}
            return mapping
        return self._convert(_simplify(value))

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


def _simplify(value: Any) -> object:
    """Returns a value of a library as one with built-in types. Raises TypeError if there is none."""
    pandas = sys.modules.get("pandas")
    pillow = sys.modules.get("PIL.Image")
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    if pillow and isinstance(value, pillow.Image):
        return _encode_png(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat()
    if isinstance(value, np.datetime64):
        return None if np.isnat(value) else str(value)
    if isinstance(value, decimal.Decimal):
        return float(value)
    if isinstance(value, os.PathLike | uuid.UUID):
        return str(value)
    if isinstance(value, np.ndarray) and value.dtype.kind == "M":  # `tolist` would return nanoseconds
        return list(value)
    if hasattr(value, "tolist"):  # arrays and scalars of NumPy and PyTorch
        return value.tolist()
    if hasattr(value, "__array__"):  # Ray's tensors in a data frame
        return np.asarray(value)
    return encode_image_bytes(value)


def _as_images(value: object) -> object:
    """Returns the value of an image column with images in place of arrays of pixels, such as those of
    `ray.data.read_images`: (height, width) or (height, width, channels), uint8."""
    from PIL import Image

    if isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.dtype == object):
        return [_as_images(item) for item in value]
    if hasattr(value, "__array__") and not isinstance(value, Image.Image):
        pixels = np.asarray(value)
        if pixels.dtype == np.uint8 and pixels.ndim in (2, 3):
            return Image.fromarray(pixels)
    return value


def _encode_png(image: "Image.Image") -> bytes:
    from PIL import ImageOps

    image = ImageOps.exif_transpose(image)
    if image.mode not in ("1", "L", "LA", "P", "RGB", "RGBA"):
        image = image.convert("RGB")
    file = BytesIO()
    image.save(file, "PNG")
    return file.getvalue()
