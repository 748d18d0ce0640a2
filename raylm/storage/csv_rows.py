"""Cuts CSV and TSV text into rows of cells with Python's `csv`, without losing quotation marks or merging rows.

Many TSV files have no quoting at all. So there, a row's quotation marks are text unless a spreadsheet could have added
them.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TextIO

from raylm.storage.text import TextError

_QUOTED_CELL = re.compile(r'(?<![^\t\r\n])"([^"]+)"(?![^\t\r\n])')
_CLOSE_QUOTE = 'Put the whole cell in quotes, and write each quotation mark inside it as "".'


def read_lines(text: TextIO) -> Iterator[str]:
    """Yields the lines of a text. Raises TextError for one that's longer than `csv` allows for a cell."""
    while line := text.readline(csv.field_size_limit()):
        if len(line) == csv.field_size_limit():
            raise TextError(f"has a line of more than {len(line) // 2**20} MiB. Split or remove it.")
        yield line


def split_cells(lines: Iterable[str], separator: str, start: str, table: Sequence[list[str]]) -> Iterator[list[str]]:
    """Yields each row's cells.

    Args:
        start: The file's first lines.
        table: Their cells according to `csv`, from the header on.

    Raises:
        TextError: A quote isn't closed, or it's unclear where a row ends.
    """
    header = table[0] if table else []
    cells = list(chain.from_iterable(table))
    quoted = set(_QUOTED_CELL.findall(start))
    may_be_unquoted = separator == "\t" and quoted.isdisjoint(header)
    has_bare_comma = any("," in cell and '"' not in cell and cell not in quoted for cell in cells)
    quotation = re.compile('"[^"]+"' if has_bare_comma else '"[^",]+"')  # Excel also quotes cells with a comma
    has_spaces = separator != "\t" and _has_spaces(separator, start, header, cells)
    for line, taken, row in _parse(lines, separator, has_spaces=has_spaces):
        unquoted = [text.rstrip("\r\n").split("\t") for text in taken] if may_be_unquoted and '"' in taken[0] else []
        are_rows = bool(unquoted) and all(len(other) == len(header) for other in unquoted if other != [""])
        if are_rows and (row is None or len(row) != len(header) or any(map(quotation.fullmatch, unquoted[0]))):
            yield from unquoted
        elif row is None:
            raise TextError(f"line {line}: a quote opens in this row, but isn't closed at a cell's end. {_CLOSE_QUOTE}")
        elif are_rows and len(header) > 1 and len(taken) > 1 and all(other[0].strip() for other in unquoted):
            problem = f"line {line}: a quote opens here and would merge {len(taken)} lines that look like rows."
            raise TextError(f"{problem} {_CLOSE_QUOTE} If the lines really are one row, save the file as CSV.")
        else:
            yield row


def _has_spaces(separator: str, start: str, header: Sequence[str], cells: Sequence[str]) -> bool:
    """Returns whether a file was typed with a space after each separator, in its header or before a quoted cell."""
    if len(header) > 1 and all(name.startswith(" ") for name in header[1:]):
        return True
    unescaped = start.replace('""', "")  # inside a quoted cell, a quotation mark is doubled
    return any(re.match(' +"[^"]', cell) and separator + cell in unescaped for cell in cells)


def _parse(
    lines: Iterable[str], separator: str, *, has_spaces: bool
) -> Iterator[tuple[int, list[str], list[str] | None]]:
    """Yields each row's first line number, its lines and its cells. These are None if its quoting is invalid."""
    taken: list[str] = []

    def take(line: str) -> str:
        taken.append(line if taken else line.removeprefix("\ufeff"))  # joined files have a BOM each
        return taken[-1]

    reader = csv.reader(map(take, lines), delimiter=separator, skipinitialspace=has_spaces, strict=True)
    while True:
        taken.clear()
        line = reader.line_num + 1
        try:
            row = next(reader)
        except StopIteration:
            return
        except csv.Error:
            row = None
        yield line, taken, row
