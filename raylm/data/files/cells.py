"""Reads the user's own values, for an output that passes them on.

The rows are the same as `read_rows` yields, but their values aren't respelled for training or marked.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from raylm.data.files.readers import (
    READERS,
    SHEET_SUFFIXES,
    TABLE_SUFFIXES,
    TEXT_SUFFIXES,
    RawRow,
    ReadOptions,
    open_sheet,
    read_batches,
    read_rows,
)
from raylm.data.files.spreadsheets import split_sheet
from raylm.data.files.table_rows import JSON_COLUMN
from raylm.data.files.workbooks import read_sheet_cells
from raylm.data.problems import RowProblem, as_utf8
from raylm.data.row_json import MAX_DEPTH, PROBLEM_MARK, SpelledFloat, load_json, read_marks
from raylm.errors import DataError
from raylm.storage.arrow_tables import has_pickles
from raylm.storage.filesystem import format_path, get_suffix

if TYPE_CHECKING:
    import pandas as pd

Cells = dict[str, Any]
"""A row by column name. A value is JSON's, a workbook's `SheetCell`, or an Arrow array of one, which keeps its type."""


@dataclass(frozen=True, slots=True)
class _CellRow(RawRow):
    cells: Cells = field(default_factory=dict)


def read_cells(path: str, options: ReadOptions) -> Iterator[Cells]:
    """Yields the values in each row of a file. A row that can't be cut into values has none.

    Raises:
        DataError: The disk or the network failed.
    """
    for row in read_rows(path, options, _CELL_READERS):
        if row.unread:
            raise DataError(format_path(path), row.problem, "Run the command again.")
        cells = row.cells if isinstance(row, _CellRow) else load_cells(row.text or "")
        if get_suffix(path) in TEXT_SUFFIXES:  # its other keys are instructions for training
            cells = {name: cell for name, cell in cells.items() if name in ("text", "images")}
        yield cells


def read_frame_cells(frame: "pd.DataFrame") -> Iterator[Cells]:
    """Yields a DataFrame's rows. Its index becomes a column, unless it only numbers them."""
    is_numbering = not any(frame.index.names) and frame.index.dtype.kind == "i"
    frame = frame.reset_index(drop=is_numbering, allow_duplicates=True)
    columns = _name_cells((str(label), _convert_series(values)) for label, values in frame.items())
    return _split_rows(columns, len(frame))


def find_free_name(name: str, taken: Collection[str]) -> str:
    """Returns a column's name, with underscores after it if it's taken."""
    while name in taken:
        name += "_"
    return name


def _name_cells(pairs: Iterable[tuple[str, Any]]) -> Cells:
    cells: Cells = {}
    for name, value in pairs:
        cells[find_free_name(as_utf8(name), cells)] = value
    return cells


_DECODER = json.JSONDecoder(parse_float=SpelledFloat, parse_constant=SpelledFloat, object_pairs_hook=_name_cells)


def load_cells(text: str, decoder: json.JSONDecoder = _DECODER) -> Cells:
    """Returns the values in a row's JSON text, even if the row is unusable. It has none if it isn't an object."""
    with suppress(ValueError, RecursionError, RowProblem):
        if text.count("[") + text.count("{") > MAX_DEPTH:
            load_json(text)  # refuses a row that's nested too deeply to be written
        if isinstance(row := decoder.decode(text), dict):
            return dict(read_marks(row, text))  # rows that a run has saved may have marks
    return {}


def _read_sheet(path: str, options: ReadOptions) -> Iterator[RawRow]:
    """A workbook's text decides which rows and columns it has, and its cells supply the values."""
    text, separators, workbook = open_sheet(path, options)
    with text:
        stored = read_sheet_cells(workbook, options.sheet) if workbook else None
        rows, _ = split_sheet(text, separators, may_guess=options.separator == "guess", has_header=options.has_header)
        for index, (number, header, texts) in enumerate(rows):
            values = stored[number - 1] if stored else list(map(str, texts))
            yield _CellRow(index, number, None, cells=_name_cells(_pair_cells(header, texts, values)))


def _pair_cells(header: Sequence[str], texts: Sequence[str], values: Sequence[object]) -> Iterator[tuple[str, object]]:
    """A row may be shorter or longer than its header."""
    for position, (text, value) in enumerate(zip(texts, values, strict=False)):
        name = header[position].partition(PROBLEM_MARK)[0] if position < len(header) else ""
        if name.strip() or text.strip():
            yield name if name.strip() else f"Unnamed: {position}", value


def _read_table(path: str, options: ReadOptions) -> Iterator[RawRow]:
    for batch in read_batches(path):
        if has_pickles(batch.schema):
            rows = _split_rows({}, batch.num_rows)
        elif batch.column_names == [JSON_COLUMN]:
            rows = (load_cells(str(text)) for text in batch[0].to_pylist())
        else:
            rows = _split_rows(_name_cells(zip(batch.column_names, batch.columns, strict=True)), batch.num_rows)
        yield from (_CellRow(0, 0, None, cells=cells) for cells in rows)


def _split_rows(columns: Cells, num_rows: int) -> Iterator[Cells]:
    for row in range(num_rows):
        yield {name: cells[row] if isinstance(cells, list) else cells.slice(row, 1) for name, cells in columns.items()}


def _convert_series(values: "pd.Series") -> pa.Array | list[object]:
    """Types that only pandas knows, such as periods, become text. Arrow would coerce objects of different types."""
    with suppress(pa.ArrowException, OverflowError, UnicodeError):
        if values.dtype != object or len(set(map(type, values.dropna()))) == 1:
            column = pa.array(values, from_pandas=True)
            value_type = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
            if isinstance(value_type, pa.BaseExtensionType):
                column = pa.array(values.astype("string"))
            return column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
    return [None if is_missing else value for value, is_missing in zip(values, values.isna(), strict=True)]


_CELL_READERS = READERS | dict.fromkeys(SHEET_SUFFIXES, _read_sheet) | dict.fromkeys(TABLE_SUFFIXES, _read_table)
