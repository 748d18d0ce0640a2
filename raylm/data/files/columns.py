"""Gathers cells (cells.py) into columns, and gives each column an Arrow type that holds all of its values exactly.

Numbers that a float would round become decimals. Values without a common type, such as numbers among words, become
text. Arrow's own inference needs a whole column at once, and turns true into 1.0 or a number into a date.
"""

import datetime
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any

import pyarrow as pa

from raylm.data.files.cells import Cells
from raylm.data.files.table_rows import iterate_column
from raylm.data.files.workbooks import SheetCell
from raylm.data.problems import as_utf8
from raylm.data.row_json import SpelledFloat, dump_json

Column = pa.Array | list[Any]
_MAX_DECIMAL_DIGITS = 38
_JSON_NUMBERS = {int, float, SpelledFloat}
_TYPES = {
    str: pa.string(),
    bool: pa.bool_(),
    bytes: pa.binary(),
    datetime.date: pa.date32(),
    datetime.datetime: pa.timestamp("us"),
    datetime.time: pa.time64("us"),
    datetime.timedelta: pa.duration("us"),
}


def gather_columns(rows: Sequence[Cells]) -> dict[str, Column]:
    """Returns the rows' columns. A row that lacks a column has None there."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: _join_cells([row.get(name) for row in rows]) for name in names}


def choose_schema(names: Sequence[str], parts: Iterable[Sequence[Column]]) -> pa.Schema:
    """Returns the types for a table, given the columns of each of its parts. Iterates over the parts twice."""
    own_types: list[list[pa.DataType | None]] = [[] for _ in names]
    for part in parts:
        for seen, column in zip(own_types, part, strict=True):
            own_type = column.type if isinstance(column, pa.Array) else None
            has_values = own_type is not None or any(value is not None for value in column)
            if has_values and own_type not in (*seen, pa.null()):
                seen.append(own_type)
    types = [seen[0] if len(seen) == 1 and _fits_parquet(seen[0]) else None for seen in own_types]
    summaries = {position: _Summary() for position, own_type in enumerate(types) if own_type is None}
    for part in parts:
        for position, summary in summaries.items():
            summary.add(_list_plain_values(part[position]))
    for position, summary in summaries.items():
        types[position] = summary.choose_type()
    return pa.schema(zip(names, types, strict=True))


def convert_part(part: Sequence[Column], schema: pa.Schema) -> pa.Table:
    """Returns a part of a table with the types from `choose_schema`."""
    return pa.table(list(map(_convert_column, part, schema.types)), schema=schema)


def list_values(column: Column) -> list[Any]:
    """Returns a column's values as Python objects. A damaged one becomes None."""
    if isinstance(column, list):
        return column
    with suppress(ValueError, OverflowError, KeyError):
        return list(column.to_pylist())
    return [None if isinstance(value, Exception) else value for value in iterate_column(column)]


def fits_float(number: float | Decimal) -> bool:
    """Returns whether a float has all of a number's digits."""
    if isinstance(number, int):
        return abs(number) <= 2**53
    return type(number) is float or math.isnan(number) or Decimal(str(number)) == Decimal(repr(float(number)))


def format_cell(value: object) -> str:
    """Returns a value as text, with lists and objects as JSON."""
    return as_utf8(dump_json(value, default=str) if isinstance(value, list | dict | bool) else str(value))


class _Summary:
    """What decides the type of a column, or of the items or one key inside it."""

    def __init__(self, *, is_nested: bool = False) -> None:
        self._is_nested = is_nested
        self._kinds: set[type] = set()
        self._inner: dict[str, _Summary] = defaultdict(partial(_Summary, is_nested=True))
        self._fits_int = True
        self._fits_float = True
        self._whole_digits = 0
        self._scale = 0

    def add(self, values: Sequence[Any]) -> None:
        values = [value for value in values if value is not None]
        kinds = set(map(type, values))
        self._kinds |= kinds
        if kinds == {list}:
            self._inner[""].add([item for items in values for item in items])
        elif kinds == {dict}:
            for key in dict.fromkeys(key for value in values for key in value):
                self._inner[key].add([value.get(key) for value in values])
        elif kinds <= {*_JSON_NUMBERS, Decimal}:
            self._add_numbers(values)
        elif kinds == {str} and self._is_nested:
            if as_utf8(text := "".join(values)) != text:  # only JSON text can hold half a surrogate pair
                self._kinds.add(object)
        elif kinds & {datetime.datetime, datetime.time} and any(getattr(value, "tzinfo", None) for value in values):
            self._kinds.add(object)

    def choose_type(self) -> pa.DataType:
        found = self._find_type()
        return pa.string() if found is None else found

    def _add_numbers(self, numbers: Sequence[Any]) -> None:
        self._fits_int &= all(isinstance(number, int) and -(2**63) <= number < 2**63 for number in numbers)
        self._fits_float &= all(map(fits_float, numbers))
        for number in () if self._is_nested else map(Decimal, map(str, numbers)):
            exponent = number.as_tuple().exponent
            self._whole_digits = max(self._whole_digits, number.adjusted() + 1)
            self._scale = max(self._scale, -exponent if isinstance(exponent, int) else _MAX_DECIMAL_DIGITS + 1)

    def _find_type(self) -> pa.DataType | None:
        kinds = self._kinds
        if not kinds:
            return pa.null()
        if kinds in ({list}, {dict}):
            inner = {key: summary._find_type() for key, summary in self._inner.items()}
            if not inner or any(found is None for found in inner.values()):
                return None
            return pa.list_(inner[""]) if kinds == {list} else pa.struct(inner)
        if kinds == {int} and self._fits_int:
            return pa.int64()
        if kinds <= _JSON_NUMBERS and self._fits_float:
            return pa.float64()
        if len(kinds) == 1 and kinds <= _TYPES.keys():
            return _TYPES[next(iter(kinds))]
        if self._is_nested:
            return None
        if kinds <= {*_JSON_NUMBERS, Decimal} and self._whole_digits + self._scale <= _MAX_DECIMAL_DIGITS:
            return pa.decimal128(_MAX_DECIMAL_DIGITS, self._scale)
        return pa.timestamp("us") if kinds == {datetime.date, datetime.datetime} else None


def _join_cells(cells: list[Any]) -> Column:
    arrays = [cell for cell in cells if isinstance(cell, pa.Array)]
    if not arrays:
        return cells
    with suppress(pa.ArrowException, TypeError):  # the cells come from inputs with different types
        return pa.concat_arrays([pa.nulls(1, arrays[0].type) if cell is None else cell for cell in cells])
    return [list_values(cell)[0] if isinstance(cell, pa.Array) else cell for cell in cells]


def _fits_parquet(arrow_type: pa.DataType | None) -> bool:
    import pyarrow.parquet as pq

    if arrow_type is not None:
        with suppress(pa.ArrowException):
            pq.write_metadata(pa.schema({"column": arrow_type}), pa.BufferOutputStream())
            return True
    return False


def _list_plain_values(column: Column) -> list[Any]:
    return [value.value if isinstance(value, SheetCell) else value for value in list_values(column)]


def _convert_column(column: Column, arrow_type: pa.DataType) -> pa.Array:
    if isinstance(column, pa.Array) and column.type == arrow_type:
        return column
    values = _list_plain_values(column)
    if all(value is None for value in values):
        return pa.nulls(len(values), arrow_type)
    convert = _CONVERTERS.get(arrow_type.id, lambda value: value)
    return pa.array([None if value is None else convert(value) for value in values], arrow_type)


_CONVERTERS: dict[int, Callable[[Any], object]] = {
    pa.string().id: format_cell,
    pa.decimal128(1).id: lambda number: Decimal(str(number)),
    pa.timestamp("us").id: lambda day: datetime.datetime.fromisoformat(day.isoformat()),
}
