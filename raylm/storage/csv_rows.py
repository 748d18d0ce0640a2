"""Cuts CSV and TSV text into rows of cells with Python's `csv`, without losing quotation marks or merging rows.

Many TSV files have no quoting at all. So there, a row's quotation marks are text unless a spreadsheet could have added
them. In CSV, two stray quotation marks are only suspected if the file has no other quoted cell.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, repeat
from typing import TextIO

from raylm.storage.text import TextError

_QUOTED_CELL = re.compile(r'(?<![^\t\r\n])"([^"]+)"(?![^\t\r\n])')
_CLOSE_QUOTE = 'Put the whole cell in quotes, and write each quotation mark inside it as "".'
_SPLIT_NUMBER = re.compile(r"(?<=\d),(?=\d{3}\b)")
_MAX_HELD_ROWS = 5000
"""How far to look for another quoted cell after a suspicious one."""

_Record = tuple[int, list[str], list[str] | None]
"""A row's first line number, its lines and its cells. These are None if its quoting is invalid."""


class QuotedCell(str):
    """A cell that was in quotes, which is how R and databases tell the text `NA` or `NULL` from a missing value."""


def read_lines(text: TextIO) -> Iterator[str]:
    """Yields the lines of a text. Raises TextError for one that's longer than `csv` allows for a cell."""
    while line := text.readline(csv.field_size_limit()):
        if len(line) == csv.field_size_limit():
            raise TextError(f"has a line of more than {len(line) // 2**20} MiB. Split or remove it.")
        yield line


def split_cells(
    lines: Iterable[str], separator: str, start: str, table: Sequence[list[str]], watched: frozenset[str] = frozenset()
) -> Iterator[list[str]]:
    """Yields each row's cells.

    Args:
        start: The file's first lines.
        table: Their cells according to `csv`, from the header on.
        watched: The texts to return as a QuotedCell if they're in quotes.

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
    records = _parse(lines, separator, has_spaces=has_spaces)
    if separator != "\t" and len(header) > 1:
        records = _refuse_merged_rows(records, separator + " " * has_spaces, len(header))
    for line, taken, row in records:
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
            yield row if watched.isdisjoint(row) else _mark_quoted(row, "".join(taken), separator, watched)


def _mark_quoted(row: list[str], text: str, separator: str, watched: frozenset[str]) -> list[str]:
    if '"' not in text:
        return row
    between = re.escape(separator)
    quoted_parts = re.findall(f'(?:( *"(?:[^"]++|"")*+")|[^{between}]*)(?:{between}|\\s*\\Z)', text)
    pairs = zip(row, chain(quoted_parts, repeat("")), strict=False)
    return [QuotedCell(cell) if quoted and cell in watched else cell for cell, quoted in pairs]


def _refuse_merged_rows(records: Iterator[_Record], separator: str, num_columns: int) -> Iterator[_Record]:
    """Raises TextError if the only quoted cells span lines that each look like a row."""
    held: list[_Record] = []
    for record in records:
        _, taken, row = record
        is_suspect = len(taken) > 1 and _look_like_rows(taken, separator, num_columns)
        if row is None or (not is_suspect and re.search(f'(^|{re.escape(separator)})"', taken[0])):
            yield from chain(held, [record], records)
            return
        if held or is_suspect:
            held.append(record)
        else:
            yield record
        if len(held) > _MAX_HELD_ROWS:
            break
    if held:
        line, taken, _ = held[0]
        problem = f"line {line}: a quote opens here and would merge {len(taken)} lines that look like rows."
        raise TextError(f"{problem} {_CLOSE_QUOTE} If the lines really are one row, put a column's name in quotes.")


def _look_like_rows(lines: Sequence[str], separator: str, num_columns: int) -> bool:
    """Two lines often do by chance, so they need a quotation mark that may stand for inches."""
    filled = [line for line in lines if line.strip()]
    has_evidence = len(filled) > 2 or re.search(r'\d"', filled[-1]) is not None
    return has_evidence and all(_is_row(line, separator, num_columns) for line in filled)


def _is_row(line: str, separator: str, num_columns: int) -> bool:
    """A comma before a space, at the end of a line or inside a number is more likely to be punctuation."""
    first, *others = re.split(f"{re.escape(separator)}(?! )", _SPLIT_NUMBER.sub("", line.rstrip()))
    return len(others) + 1 == num_columns and bool(first.strip('"')) and any(cell.strip('"') for cell in others)


def _has_spaces(separator: str, start: str, header: Sequence[str], cells: Sequence[str]) -> bool:
    """Returns whether a file was typed with a space after each separator, in its header or before a quoted cell."""
    if len(header) > 1 and all(name.startswith(" ") for name in header[1:]):
        return True
    unescaped = start.replace('""', "")  # inside a quoted cell, a quotation mark is doubled
    return any(re.match(' +"[^"]', cell) and separator + cell in unescaped for cell in cells)


def _parse(lines: Iterable[str], separator: str, *, has_spaces: bool) -> Iterator[_Record]:
    taken: list[str] = []

    def take(line: str) -> str:
        taken.append(line if taken else line.removeprefix("\ufeff"))  # joined files have a BOM each
        return taken[-1]

    reader = csv.reader(map(take, lines), delimiter=separator, skipinitialspace=has_spaces, strict=True)
    while True:
        taken = []
        line = reader.line_num + 1
        try:
            row = next(reader)
        except StopIteration:
            return
        except csv.Error:
            row = None
        yield line, taken, row
