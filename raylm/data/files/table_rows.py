"""Converts table rows to JSON, whether they come from Parquet, Arrow, the Hugging Face Hub or Python objects.

Every Arrow type has a JSON form, so a column that training doesn't use can't make a table unreadable.

An Arrow struct has the keys of all rows, and is padded with nulls for those that a row lacks. Left in, they would give
each tool call the arguments of every other tool, so they're dropped in messages and tools. The cost is that those can't
hold a real null. Python dicts, Arrow maps and JSON columns aren't padded, and keep theirs.

With `plain` (`data.plain_values`), every struct counts as padded, decimals become floats, and midnight becomes a date.
"""

import base64
import datetime
import decimal
import math
import os
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from io import BytesIO
from numbers import Number
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import JsonValue

from raylm.data.problems import RowProblem, as_utf8
from raylm.data.row_json import SpelledFloat, dump_json
from raylm.data.schema import format_as_text, parse_if_json

if TYPE_CHECKING:
    import pyarrow as pa
    from PIL import Image

JSON_COLUMN = "raylm_json_row"
"""The only column of a table whose rows are already JSON text, such as the snapshot of a Python object."""
SLICE_ROWS = 64
"""Number of table rows that become Python objects at once."""
_TYPED = (Number, np.bool_, np.datetime64, datetime.date, datetime.time, datetime.timedelta)
_PADDED_KEYS = (
    "role content",
    "role tool_calls",
    "role parts",
    "functionDeclarations",
    "from value",
    "messages",
    "type function",
    "name arguments",
    "name parameters",
    "bytes path",
)
"""Keys by which a struct is recognized as a message, a conversation, a tool, a call or an image."""

KeyPath = tuple[str, ...]
"""A column's name, followed by the keys that lead to a value inside it. Lists are skipped."""


def iterate_table(table: "pa.Table | pa.RecordBatch", plain: bool = False) -> Iterator[dict[str, Any]]:
    """Yields the rows of an Arrow table, for `convert_row`. Raises RowProblem if two columns have the same name."""
    return join_columns(table.column_names, (iterate_column(column, plain) for column in table.columns))


def join_columns(names: Sequence[Any], columns: Iterable[Iterable[Any]]) -> Iterator[dict[str, Any]]:
    """Yields a dict for each row of the columns. Raises RowProblem if two of them have the same name."""
    for name, count in Counter(names).items():
        if count > 1:
            raise RowProblem(f"has {count} columns named {name!r}.", "Rename them.")
    for cells in zip(*columns, strict=True):
        yield dict(zip(names, cells, strict=True))


def iterate_column(column: "pa.Array | pa.ChunkedArray", plain: bool = False) -> Iterator[Any]:
    """Yields the values of an Arrow column as Python objects, without padding."""
    decode = build_decoder(column.type, plain)
    for start in range(0, len(column), SLICE_ROWS):
        cells = column.slice(start, SLICE_ROWS)
        try:
            values = [decode(value) for value in cells.to_pylist()]
        except (ValueError, OverflowError, KeyError):
            values = [_read_cell(cell, decode) for cell in cells]
        yield from values


def convert_row(row: Mapping[Any, Any], plain: bool = False) -> dict[str, JsonValue]:
    """Returns a row with only JSON types. Raises RowProblem, which names the column, if a value has no JSON form."""
    converted = {}
    for column, value in row.items():
        try:
            converted[str(column)] = _convert(value, plain)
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
    elif isinstance(value, _TYPED) and (converted := _convert(value, plain=False)) is not None:
        is_whole_float = isinstance(converted, float) and converted.is_integer()
        if len(path) == 1 or path[-1] in ("content", "value") or is_whole_float or isinstance(converted, str):
            yield path, format_as_text(converted)


def dump_row(row: Mapping[str, JsonValue]) -> str:
    """Returns a converted row as one line of JSON. Half a surrogate pair is escaped, for the parser to reject."""
    return as_utf8(dump_json(row))


def drop_padding(value: object, padded: bool = False) -> object:
    """Removes the padding from a value that another library has read from Arrow, so that its type is unknown."""
    if isinstance(value, dict):
        padded = padded or _is_padded(value)
        return {
            key: drop_padding(inner, padded) for key, inner in value.items() if not (padded and _is_padding(value, key))
        }
    if isinstance(value, list):
        return [drop_padding(inner, padded) for inner in value]
    return value


def build_decoder(arrow_type: "pa.DataType", plain: bool = False, padded: bool = False) -> Callable[[Any], Any]:
    """Returns a function that finishes a Python value of an Arrow type: it drops padding, turns a map's pairs into a
    dict, and parses JSON columns. `padded` is set inside messages and tools."""
    import pyarrow as pa

    if isinstance(arrow_type, pa.JsonType):
        return parse_if_json
    if pa.types.is_float32(arrow_type):
        return lambda value: None if value is None else np.float32(value)
    if arrow_type == pa.timestamp("s"):  # what Arrow's JSON reader makes of a date. Parquet has no such type
        return lambda value: value.date() if value and value.time() == datetime.time.min else value
    if pa.types.is_struct(arrow_type):
        padded = plain or padded or _is_padded(arrow_type.names)
        decoders = {}
        for field in arrow_type:
            is_answer = field.name == "content" and "role" in arrow_type.names and pa.types.is_struct(field.type)
            decoders[field.name] = build_decoder(field.type, plain, padded and not is_answer)
        return partial(_decode_struct, decoders, padded)
    if pa.types.is_map(arrow_type):
        decode_item = build_decoder(arrow_type.item_type, plain, padded)
        return lambda pairs: None if pairs is None else {str(key): decode_item(item) for key, item in pairs}
    if hasattr(arrow_type, "value_field"):  # any of the five list types
        decode_item = build_decoder(arrow_type.value_type, plain, padded)
        return lambda items: None if items is None else [decode_item(item) for item in items]
    return lambda value: value


def _decode_struct(decoders: Mapping[str, Callable[[Any], Any]], padded: bool, struct: object) -> object:
    if not isinstance(struct, dict):  # null, or an image that `datasets` has decoded
        return struct
    return {key: decoders[key](value) for key, value in struct.items() if not (padded and _is_padding(struct, key))}


def _is_padded(keys: Collection[str]) -> bool:
    return any(all(key in keys for key in group.split()) for group in _PADDED_KEYS)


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


def _convert(value: object, plain: bool) -> JsonValue:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        if math.isinf(value):
            return "Infinity" if value > 0 else "-Infinity"
        if math.isnan(value):
            return None
        return float(value) if plain else value
    if isinstance(value, np.float32):
        return _convert(float(str(value)), plain)  # 3.8, not 3.799999952316284
    if isinstance(value, list | tuple):
        return [_convert(item, plain) for item in value]
    if isinstance(value, Mapping):
        return {str(key): _convert(item, plain) for key, item in value.items()}
    return _convert(_simplify(value, plain), plain)


def _simplify(value: Any, plain: bool) -> object:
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
        return value.isoformat().removesuffix("T00:00:00" if plain else "")
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if isinstance(value, decimal.Decimal):
        return int(value) if value.as_tuple().exponent == 0 else SpelledFloat(f"{value:f}")
    if isinstance(value, os.PathLike | uuid.UUID):
        return str(value)
    if isinstance(value, np.ndarray | np.generic):
        return _simplify_numpy(value, plain)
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


def _simplify_numpy(value: np.ndarray | np.generic, plain: bool) -> object:
    if value.dtype == object:  # how Arrow hands a list of structs to pandas, as in `read_parquet`
        return drop_padding(value.tolist(), plain)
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
