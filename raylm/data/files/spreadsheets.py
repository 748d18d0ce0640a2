"""Reads CSV and TSV text as spreadsheets export it: with any separator, a title, and empty rows and columns."""

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice, pairwise
from statistics import multimode
from typing import TextIO

from raylm.data.column_names import read_name
from raylm.data.files.unclear_cells import NULL_WORDS, CellReader
from raylm.data.problems import OpenChoice, RowProblem
from raylm.data.row_json import PROBLEM_MARK
from raylm.storage.csv_rows import read_lines, split_cells
from raylm.storage.text import TextError

SEPARATORS = {"comma": ",", "semicolon": ";", "tab": "\t", "pipe": "|"}
"""A value of `data.separator` -> its character."""
_MIN_RIVAL_SHARE = 0.8
"""A few broken rows don't rule out a separator."""
_SAMPLE_LINES = 50
_SAMPLE_LINE_CHARS = 2**16
"""How much of a file determines its separator and header."""
_MAX_BLANK_LINES = 2**20
_MAX_TITLES = 5
_QUOTED_ROWS = 5
_JUDGED_ROWS = 200
_JUDGED_CHARS = 2**20
"""How much of a file determines what its columns hold."""
_BARE_WORDS = NULL_WORDS | {"TRUE", "FALSE"}
_NAME = re.compile(r"[^\W\d]\w*( \w+){0,2}")
_DATE = re.compile(r"\d{1,4}([-./])\d\d?\1\d{2,4}([ T][\d:]+)?")

_NumberedRow = tuple[int, dict[str, str] | RowProblem]
_SplitRow = tuple[int, list[str], list[str]]
"""A row's number, the header that applies to it, and its cells."""


def read_sheet(
    text: TextIO,
    separators: str,
    *,
    may_guess: bool = False,
    has_header: bool = True,
    null_cells: str | None = None,
    python_literals: str | None = None,
) -> Iterator[_NumberedRow]:
    """Yields the number of each non-empty row, with its cells by column name or its problem.

    Rows are numbered as in a spreadsheet, where a line break inside a cell doesn't start a new row. For
    `null_cells` and `python_literals`, see `CellReader`.

    Args:
        separators: The characters to choose from.
        may_guess: Whether to take the best fit even if the file is ambiguous.
        has_header: If False, every row is data, and the columns are named `column_1` and so on.

    Raises:
        OpenChoice: Commas and another separator both fit.
        RowProblem: Two columns have the same name.
        TextError: The file can't be parsed.
    """
    rows, quotes_text = split_sheet(text, separators, may_guess=may_guess, has_header=has_header)
    first_rows, remaining = _look_ahead((number, _name_row(cells, header)) for number, header, cells in rows)
    reader = CellReader.fit(first_rows, null_cells=null_cells, python_literals=python_literals, quotes_text=quotes_text)
    for number, row in remaining:
        yield number, reader.read(row) if isinstance(row, dict) else row


def split_sheet(
    text: TextIO, separators: str, *, may_guess: bool, has_header: bool
) -> tuple[Iterator[_SplitRow], bool]:
    """Returns the rows of `read_sheet` as they were written, and whether the file has quotes around all text."""
    lines = read_lines(text)
    first_lines = _read_first_lines(lines)
    separator = _choose_separator(first_lines, separators, may_guess=may_guess)
    sample = _parse_sample(first_lines, separator)
    num_titles = _count_titles(sample) if has_header else 0
    start = "".join(first_lines)
    records = split_cells(chain(first_lines, lines), separator, start, sample[num_titles:], NULL_WORDS)
    rows = ((number, cells) for number, cells in enumerate(records, 1) if _find_filled(cells))
    quotes_text = _quotes_text(start, sample[num_titles : num_titles + _QUOTED_ROWS])
    if not has_header:
        width = max(multimode(map(len, sample)), default=0)  # an unquoted comma must not add a column
        names = [f"column_{position}" for position in range(1, width + 1)]
        return ((number, names, cells) for number, cells in rows), quotes_text
    _, header = next(islice(rows, num_titles, None), (0, []))
    _check_header(header)
    header = _pad_header(header, sample[num_titles + 1 :])
    return _follow_headers(rows, header), quotes_text


def looks_like_table(lines: Sequence[str]) -> bool:
    """Returns whether a text file's first lines all have tabs, or start with a CSV header."""
    if len(lines) > 1 and all("\t" in line for line in lines):
        return True
    names = re.split("[,;\t]", lines[0]) if len(lines) > 1 else []
    is_header = len(names) > 1 and all(name.strip(' "').isidentifier() for name in names)
    return is_header and any(read_name(name).is_clear for name in names)


def _read_first_lines(lines: Iterator[str]) -> list[str]:
    """Empty lines don't count, since a filter may hide many rows in a row."""
    first_lines = []
    num_filled = 0
    for line in islice(lines, _MAX_BLANK_LINES):
        first_lines.append(line)
        num_filled += line != "\n"
        if num_filled == _SAMPLE_LINES:
            break
    return first_lines


def _choose_separator(lines: Sequence[str], separators: str, *, may_guess: bool) -> str:
    """Only commas are doubted, because they're also part of names and numbers, as in `Apfel;1,50`."""
    if len(separators) > 1 and "|" not in "".join(lines[:1]):  # cells often have it, as in <|im_start|>
        separators = separators.replace("|", "")
    samples = {separator: _parse_sample(lines, separator) for separator in separators}
    ratings = {separator: _rate_sample(sample) for separator, sample in samples.items()}
    best = max(ratings, key=lambda separator: ratings[separator])
    if best != "," or may_guess:
        return best
    for name, rival in SEPARATORS.items():
        if rival == best or rival not in ratings:
            continue
        share, _ = ratings[rival]
        has_same_header = _count_titles(samples[rival]) == _count_titles(samples[best])
        if share == ratings[best][0] > 0.5 or (has_same_header and share >= _MIN_RIVAL_SHARE):
            first, second = (samples[separator][_count_titles(samples[separator])] for separator in (rival, best))
            problem = f"can be split at its {name}s, into {first}, or at its commas, into {second}."
            raise OpenChoice(problem, f"Set separator={name} or separator=comma.", f"separator={name}")
    return best


def _quotes_text(start: str, rows: Sequence[list[str]]) -> bool:
    """Returns whether all text in these rows is in quotes. R leaves numbers, dates and booleans bare."""
    texts = [cell for cells in rows for cell in cells if cell[:1].isalpha() and cell not in _BARE_WORDS]
    return bool(texts) and all('"{}"'.format(cell.replace('"', '""')) in start for cell in texts)


def _look_ahead(rows: Iterator[_NumberedRow]) -> tuple[list[dict[str, str]], Iterator[_NumberedRow]]:
    """Returns the cells of the first rows, and all rows. An error is still raised after the rows before it."""
    seen = []
    num_chars = 0
    failure = None
    try:
        for number, row in islice(rows, _JUDGED_ROWS):
            seen.append((number, row))
            num_chars += sum(map(len, row.values())) if isinstance(row, dict) else 0
            if num_chars > _JUDGED_CHARS:
                break
    except (TextError, UnicodeError) as error:
        failure = error

    def replay() -> Iterator[_NumberedRow]:
        yield from seen
        if failure:
            raise failure
        yield from rows

    return [row for _, row in seen if isinstance(row, dict)], replay()


def _follow_headers(rows: Iterator[tuple[int, list[str]]], header: list[str]) -> Iterator[_SplitRow]:
    names = sorted(filter(None, header))
    for number, cells in rows:
        if sorted(filter(None, cells)) == names:  # the header of an appended file, maybe in another order
            header = cells + header[len(cells) :]
        else:
            yield number, header, cells


def _name_row(cells: list[str], header: list[str]) -> dict[str, str] | RowProblem:
    if 1 < len(cells) < len(header):  # some programs leave out empty cells at the end
        absent = f"{PROBLEM_MARK}has {len(cells)} values for {len(header)} columns."
        cells = cells + [absent if name.strip() else "" for name in header[len(cells) :]]
    return _name_cells(cells, header)


def _parse_sample(lines: Sequence[str], separator: str) -> list[list[str]]:
    reader = csv.reader((line[:_SAMPLE_LINE_CHARS] for line in lines if line != "\n"), delimiter=separator)
    rows = list(reader)
    if len(lines) - lines.count("\n") == _SAMPLE_LINES:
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
    """Returns the number of rows above the header of a table with several columns.

    A title has a single cell, unless the names below it leave no doubt about the header.
    """
    if position := _find_clear_header(rows):
        return position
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


def _find_clear_header(rows: Sequence[list[str]]) -> int:
    """Returns the position of a header with familiar names, or of one below a date. Returns 0 if there's none."""
    texts = [[cell.strip() for cell in cells if cell.strip()] for cells in rows[: _MAX_TITLES + 2]]
    title = texts[0] if texts else []
    is_dated = any(map(_DATE.fullmatch, title))
    for position, (names, below) in enumerate(pairwise(texts)):
        if _are_familiar(names):
            is_as_wide = len(title) >= len(names) and not is_dated
            is_word_list = all(map(str.isidentifier, [*title, *below]))  # such as opposites
            may_be_header = len(title) > 2 or is_word_list or not all(map(str.isidentifier, names))
            return 0 if (is_as_wide and may_be_header) or not all(map(_NAME.fullmatch, names)) else position
    if is_dated and len(texts) > 2 and len(texts[1]) > 1 and not any(map(_DATE.fullmatch, texts[2])):
        return int(all(map(str.isidentifier, texts[1])))
    return 0


def _are_familiar(names: Sequence[str]) -> bool:
    """Returns whether cells name at least two parts of a conversation."""
    meanings = [read_name(name) for name in names if _NAME.fullmatch(name)]
    return len({meaning.part for meaning in meanings if meaning.is_clear}) > 1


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
