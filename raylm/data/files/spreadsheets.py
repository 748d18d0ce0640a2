"""Reads CSV and TSV text as spreadsheets export it: with any separator, a title, and empty rows and columns."""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import TextIO

from raylm.data.column_names import read_name
from raylm.data.problems import RowProblem
from raylm.storage.csv_rows import read_lines, split_cells

_SAMPLE_LINES = 50
_SAMPLE_LINE_CHARS = 2**16
"""How much of a file determines its separator and header."""


def read_sheet(text: TextIO, separators: str) -> Iterator[tuple[int, dict[str, str] | RowProblem]]:
    """Yields the number of each non-empty row, with its cells by column name or its problem.

    Rows are numbered as in a spreadsheet, where a line break inside a cell doesn't start a new row.

    Raises:
        RowProblem: Two columns have the same name.
        TextError: The file can't be parsed.
    """
    lines = read_lines(text)
    first_lines = list(islice(lines, _SAMPLE_LINES))
    if "|" not in "".join(first_lines[:1]):  # cells often have it, as in <|im_start|>
        separators = separators.replace("|", "")
    separator = max(separators, key=lambda candidate: _rate_sample(_parse_sample(first_lines, candidate)))
    sample = _parse_sample(first_lines, separator)
    num_titles = _count_titles(sample)
    records = split_cells(chain(first_lines, lines), separator, "".join(first_lines), sample[num_titles:])
    rows = ((number, cells) for number, cells in enumerate(records, 1) if _find_filled(cells))
    _, header = next(islice(rows, num_titles, None), (0, []))
    _check_header(header)
    header = _pad_header(header, sample[num_titles + 1 :])
    names = sorted(filter(None, header))
    for number, cells in rows:
        if sorted(filter(None, cells)) == names:  # the header of an appended file, maybe in another order
            header = cells + header[len(cells) :]
        else:
            yield number, _name_cells(cells, header)


def looks_like_table(lines: Sequence[str]) -> bool:
    """Returns whether a text file's first lines all have tabs, or start with a CSV header."""
    if len(lines) > 1 and all("\t" in line for line in lines):
        return True
    names = re.split("[,;\t]", lines[0]) if len(lines) > 1 else []
    is_header = len(names) > 1 and all(name.strip(' "').isidentifier() for name in names)
    return is_header and any(read_name(name).is_clear for name in names)


def _parse_sample(lines: Sequence[str], separator: str) -> list[list[str]]:
    reader = csv.reader((line[:_SAMPLE_LINE_CHARS] for line in lines), delimiter=separator)
    rows = list(reader)
    if len(lines) == _SAMPLE_LINES:
        rows.pop()  # the sample may end inside a cell
    return [cells for cells in rows if _find_filled(cells)]


def _rate_sample(rows: Sequence[list[str]]) -> tuple[float, int]:
    """Returns how well a separator fits: the share of rows that match the header, and the header's width.

    A count would favor a wrong separator, which turns each line of a multi-line cell into a row.
    """
    header, *body = rows[_count_titles(rows) :] or [[]]
    if len(header) < 2:
        return 0, 0
    header = _pad_header(header, body)
    return sum(isinstance(_name_cells(cells, header), dict) for cells in rows) / len(rows), len(header)


def _pad_header(header: list[str], body: Sequence[list[str]]) -> list[str]:
    """Adds the empty columns that every row ends with. In just one row, an extra cell suggests an unquoted comma."""
    extras = [cells[len(header) :] for cells in body]
    return header if any(map(_find_filled, extras)) else header + min(extras, key=len, default=[])


def _count_titles(rows: Sequence[list[str]]) -> int:
    """Returns the number of single-cell rows above the header of a table with several columns."""
    filled = [_find_filled(cells) for cells in rows]
    wide_rows = [position for position, columns in enumerate(filled) if len(columns) > 1]
    if len(wide_rows) < max(2, len(rows) / 2):
        return 0
    header = wide_rows[0]
    first_cell = rows[0][filled[0][0]]
    is_familiar = first_cell == "text" or read_name(first_cell).is_clear
    is_column_name = first_cell.isidentifier() and first_cell.islower() and (is_familiar or len(rows[0]) == 1)
    follows_index = filled[0] == [1] and filled[header] == [0, 1]  # pandas leaves its index column unnamed
    return 0 if is_column_name or follows_index else header


def _find_filled(cells: Sequence[str]) -> list[int]:
    return [position for position, cell in enumerate(cells) if cell.strip()]


def _check_header(header: Sequence[str]) -> None:
    for name, count in Counter(header).items():
        if count > 1 and name.strip():
            raise RowProblem(f"two columns have the same name, {name!r}.", "Rename one.")


def _name_cells(cells: Sequence[str], header: Sequence[str]) -> dict[str, str] | RowProblem:
    """Returns a row's cells by column name. A value in an unnamed column gets the name that pandas would give it."""
    if len(cells) > len(header) or _find_filled(header[len(cells) :]):
        return RowProblem(f"has {len(cells)} values for {len(header)} columns.")
    row = {}
    for position, (name, cell) in enumerate(zip(header, cells, strict=False)):
        if name.strip():
            row[name] = cell
        elif cell.strip():
            row[f"Unnamed: {position}"] = cell
    return row
