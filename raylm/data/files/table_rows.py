"""Converts table rows to JSON, whether they come from Parquet, Arrow, the Hugging Face Hub or Python objects.

Every Arrow type has a JSON form, so a column that training doesn't use can't make a table unreadable.

An Arrow struct has the keys of all rows, and is padded with nulls for those that a row lacks. Left in, they would give
each tool call the arguments of every other tool, so they're dropped. The cost is that a struct can't hold a real null.
Python dicts, Arrow maps and JSON columns aren't padded, and keep theirs.

Arrow's JSON reader and pandas turn dates into timestamps, so midnight without a time zone is written as a date. Judging
by the rest of the column would make a row's text depend on where its table was cut into blocks.
"""

import base64
import datetime
import decimal
import json
import math
import os
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from numbers import Number
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import JsonValue

from raylm.data.problems import RowProblem, as_utf8
from raylm.data.schema import format_as_text, parse_if_json

if TYPE_CHECKING:
    import pyarrow as pa
    from PIL import Image

JSON_COLUMN = "raylm_json_row"
"""The only column of a table whose rows are already JSON text, such as the snapshot of a Python object."""
SLICE_ROWS = 64
"""Number of table rows that become Python objects at once."""
_TYPED = (Number, np.bool_, np.datetime64, datetime.date, datetime.time, datetime.timedelta)

KeyPath = tuple[str, ...]
"""A column's name, followed by the keys that lead to a value inside it. Lists are skipped."""


def iterate_table(table: "pa.Table | pa.RecordBatch") -> Iterator[dict[str, Any]]:
    """Yields the rows of an Arrow table, for `convert_row`. Raises RowProblem if two columns have the same name."""
    return join_columns(table.column_names, map(iterate_column, table.columns))


def join_columns(names: Sequence[Any], columns: Iterable[Iterable[Any]]) -> Iterator[dict[str, Any]]:
    """Yields a dict for each row of the columns. Raises RowProblem if two of them have the same name."""
    for name, count in Counter(names).items():
        if count > 1:
            raise RowProblem(f"has {count} columns named {name!r}.", "Rename them.")
    for cells in zip(*columns, strict=True):
        yield dict(zip(names, cells, strict=True))


def iterate_column(column: "pa.Array | pa.ChunkedArray") -> Iterator[Any]:
    """Yields the values of an Arrow column as Python objects, without padding."""
    decode = build_decoder(column.type)
    for start in range(0, len(column), SLICE_ROWS):
        cells = column.slice(start, SLICE_ROWS)
        try:
            values = [decode(value) for value in cells.to_pylist()]
        except (ValueError, OverflowError, KeyError):
            values = [_read_cell(cell, decode) for cell in cells]
        yield from values


def convert_row(row: Mapping[Any, Any]) -> dict[str, JsonValue]:
    """Returns a row with only JSON types. Raises RowProblem, which names the column, if a value has no JSON form."""
    converted = {}
    for column, value in row.items():
        try:
            converted[str(column)] = _convert(value)
        except (TypeError, ValueError, OSError, RecursionError) as error:
            problem = f"column {column!r} has a value that JSON does not support: {error}."
            raise RowProblem(problem, "Convert or remove the column.") from None
    return converted


def find_typed_values(value: object, path: KeyPath = ()) -> Iterator[tuple[KeyPath, str]]:
    """Yields the place and text of each value in a row that a reader may have respelled. Inside objects, JSON's own
    types are exact, except that 10 becomes 10.0 if another row has a fraction there."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from find_typed_values(inner, (*path, str(key)))
    elif isinstance(value, list | tuple) or (isinstance(value, np.ndarray) and value.ndim == 1):
        for item in value:
            yield from find_typed_values(item, path)
    elif isinstance(value, _TYPED) and (converted := _convert(value)) is not None:
        is_whole_float = isinstance(converted, float) and converted.is_integer()
        if len(path) == 1 or path[-1] in ("content", "value") or is_whole_float or isinstance(converted, str):
            yield path, format_as_text(converted)


def dump_row(row: Mapping[str, JsonValue]) -> str:
    """Returns a converted row as one line of JSON. Half a surrogate pair is escaped, for the parser to reject."""
    return as_utf8(json.dumps(row, ensure_ascii=False))


def drop_padding(value: object) -> object:
    """Removes the padding from a value that another library has read from Arrow, so that its type is unknown."""
    if isinstance(value, dict):
        return {key: drop_padding(inner) for key, inner in value.items() if not _is_padding(value, key)}
    if isinstance(value, list):
        return [drop_padding(inner) for inner in value]
    return value


def build_decoder(arrow_type: "pa.DataType") -> Callable[[Any], Any]:
    """Returns a function that finishes a Python value of an Arrow type: it drops padding, turns a map's pairs into a
    dict, and parses JSON columns."""
    import pyarrow as pa

    if isinstance(arrow_type, pa.JsonType):
        return parse_if_json
    if pa.types.is_float32(arrow_type):
        return lambda value: None if value is None else np.float32(value)
    if pa.types.is_struct(arrow_type):
        return partial(_decode_struct, {field.name: build_decoder(field.type) for field in arrow_type})
    if pa.types.is_map(arrow_type):
        decode_item = build_decoder(arrow_type.item_type)
        return lambda pairs: None if pairs is None else {str(key): decode_item(item) for key, item in pairs}
    if hasattr(arrow_type, "value_field"):  # any of the five list types
        decode_item = build_decoder(arrow_type.value_type)
        return lambda items: None if items is None else [decode_item(item) for item in items]
    return lambda value: value


def _decode_struct(decoders: Mapping[str, Callable[[Any], Any]], struct: object) -> object:
    if not isinstance(struct, dict):  # null, or an image that `datasets` has decoded
        return struct
    return {key: decoders[key](value) for key, value in struct.items() if not _is_padding(struct, key)}


def _is_padding(struct: Mapping[str, Any], key: str) -> bool:
    """Every null is padding, except a message's content, which is null next to tool calls."""
    return struct[key] is None and not (key == "content" and struct.get("role"))


def _read_cell(cell: "pa.Scalar", decode: Callable[[Any], Any]) -> object:
    """Returns a value that Python may be unable to represent. A date such as a database's `infinity` stays a number.
    For a damaged value, returns the error, so that `convert_row` rejects only its row."""
    import pyarrow as pa

    try:
        return decode(cell.as_py())
    except (ValueError, OverflowError, KeyError) as error:
        return cell.value if pa.types.is_temporal(cell.type) else error


def _convert(value: object) -> JsonValue:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        if math.isinf(value):
            return "Infinity" if value > 0 else "-Infinity"
        return None if math.isnan(value) else value
    if isinstance(value, np.float32):
        return _convert(float(str(value)))  # 3.8, not 3.799999952316284
    if isinstance(value, list | tuple):
        return [_convert(item) for item in value]
    if isinstance(value, Mapping):
        return {str(key): _convert(item) for key, item in value.items()}
    return _convert(_simplify(value))


def _simplify(value: Any) -> object:
    """Returns a value that is one step closer to JSON's types. Raises TypeError if there is none."""
    pandas = sys.modules.get("pandas")
    pillow = sys.modules.get("PIL.Image")
    if pandas and (value is pandas.NA or value is pandas.NaT):
        return None
    if pandas and isinstance(value, pandas.Period | pandas.Interval | pandas.DateOffset):
        return str(value)
    if pillow and isinstance(value, pillow.Image):
        return _encode_png(value)
    if isinstance(value, bytes):
        return _decode_bytes(value)
    if isinstance(value, datetime.date | datetime.time):
        return value.isoformat().removesuffix("T00:00:00")
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, decimal.Decimal):
        return int(value) if value.as_tuple().exponent == 0 else float(value)
    if isinstance(value, os.PathLike | uuid.UUID):
        return str(value)
    if isinstance(value, np.ndarray | np.generic):
        return _simplify_numpy(value)
    if hasattr(value, "tolist"):  # PyTorch's tensors
        return value.tolist()
    if hasattr(value, "__array__"):  # Ray's tensors in a data frame
        return np.asarray(value)
    raise TypeError(f"{type(value).__name__} {value!s:.80}")


def _decode_bytes(content: bytes) -> str:
    """Returns text for the strings that some databases export as binary, and a data: URL for anything else."""
    if b"\0" not in content:
        with suppress(UnicodeDecodeError):
            return content.decode()
    return f"data:;base64,{base64.b64encode(content).decode()}"


def _simplify_numpy(value: np.ndarray | np.generic) -> object:
    if value.dtype == object:  # how Arrow hands a list of structs to pandas, as in `read_parquet`
        return drop_padding(value.tolist())
    if value.dtype == np.float32:
        return value.astype(str).astype(float).tolist()
    if value.dtype in ("datetime64[ns]", "timedelta64[ns]"):  # `tolist` would return integers
        return value.astype(f"{value.dtype.kind}8[us]")
    return value.tolist()


def _encode_png(image: "Image.Image") -> bytes:
    from PIL import ImageOps

    image = ImageOps.exif_transpose(image)
    if image.mode not in ("1", "L", "LA", "P", "RGB", "RGBA"):
        image = image.convert("RGB")
    file = BytesIO()
    image.save(file, "PNG")
    return file.getvalue()
