"""Finds the cells of a sheet that a program may have written in place of a value: `NULL`, `NA` and Python's `repr`.

`NA` is also a region, and a list may be the right answer to a question about Python. So a column's first rows decide,
and a suspect cell is only marked. It stops a command if it turns out to be an answer (detection/choices.py).
"""

import ast
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from raylm.data.column_names import CONTEXT, HISTORY, SYSTEM, TOOLS, read_name
from raylm.data.row_json import MISSING_MARK, PROBLEM_MARK, PYTHON_MARK
from raylm.storage.csv_rows import QuotedCell

_DATABASE_NULLS = frozenset(("NULL", "\\N", "<NA>"))
NULL_WORDS = _DATABASE_NULLS | {"NA", "NaN", "nan", "null"}
"""What programs write for a missing value. `None` and `N/A` are too often what a person meant to answer."""
_PYTHON_TOKEN = re.compile(
    r"""(?P<text>'(?:[^'\\]++|\\.)*+'|"(?:[^"\\]++|\\.)*+")(?P<gap>\s+(?=['"]))?"""
    r"|(?<=\})(?P<gap_after_dict>\s+)(?=\{)|(?P<nan>\bnan\b)|\bnp\.\w+(?=\()|\bnp\.(?P<boolean>True|False)_"
)
"""A string, or what NumPy prints differently from Python: items without commas, NaN and typed scalars."""
_NUMBER = re.compile(r"-?\d[\d.,]*")
_MIN_LITERAL_SHARE = 0.8
"""Answers about Python include lists and dicts too, but among other things."""


@dataclass(frozen=True, slots=True)
class CellReader:
    """Applies `null_cells` and `python_literals` to a sheet's rows, or marks the cells for which they're unset.

    Attributes:
        quotes_text: Whether the file has quotes around all text, as R's files do.
        label_columns: The columns in which a word like `NA` fits in with the other values.
        literal_columns: The columns that hold Python's lists and dicts.
    """

    null_cells: str | None
    python_literals: str | None
    quotes_text: bool
    label_columns: frozenset[str]
    literal_columns: frozenset[str]

    @classmethod
    def fit(
        cls,
        rows: Sequence[Mapping[str, str]],
        *,
        null_cells: str | None,
        python_literals: str | None,
        quotes_text: bool,
    ) -> "CellReader":
        """Returns the reader for a sheet that starts with these rows."""
        columns: dict[str, list[str]] = {}
        for row in rows:
            for name, cell in row.items():
                cells = columns.setdefault(name, [])
                if cell.strip() and cell not in NULL_WORDS and PROBLEM_MARK not in cell:
                    cells.append(cell)
        labels = frozenset(name for name, cells in columns.items() if _are_labels(name, cells))
        literals = frozenset(name for name, cells in columns.items() if _are_literals(cells))
        return cls(null_cells, python_literals, quotes_text, labels, literals)

    def read(self, row: dict[str, str]) -> dict[str, str]:
        """Edits a row, and returns it."""
        if self.null_cells != "text" and not NULL_WORDS.isdisjoint(row.values()):
            for name, cell in row.items():
                if self._is_missing(name, cell):
                    row[name] = "" if self.null_cells == "empty" else cell + MISSING_MARK
        for name in self.literal_columns if self.python_literals != "text" else ():
            cell = row.get(name, "")
            if cell.startswith(("[", "{")) and PROBLEM_MARK not in cell and not _is_json(cell):
                row[name] = _convert_literal(name, cell) if self.python_literals == "json" else cell + PYTHON_MARK
        return row

    def _is_missing(self, name: str, cell: str) -> bool:
        if cell not in NULL_WORDS:
            return False
        if isinstance(cell, QuotedCell):  # that's how a writer escapes the word, unless it quotes everything
            return self.quotes_text and cell in _DATABASE_NULLS
        return self.quotes_text or cell in _DATABASE_NULLS or name not in self.label_columns


def convert_to_json(source: str) -> str | None:
    """Returns the JSON for a list or dict as Python or NumPy prints it, or None for any other text. Runs no code."""

    def respell(token: re.Match[str]) -> str:
        comma = "," if token["gap"] or token["gap_after_dict"] else ""
        return "None" if token["nan"] else (token["text"] or token["boolean"] or "") + comma

    with suppress(ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        value = ast.literal_eval(_PYTHON_TOKEN.sub(respell, source))
        if isinstance(value, list | dict):
            return json.dumps(value, ensure_ascii=False, allow_nan=False)
    return None


def _convert_literal(name: str, cell: str) -> str:
    problem = f"{name} has a Python value that JSON lacks. Save the rows as JSON Lines instead."
    return convert_to_json(cell) or f"{cell}{PROBLEM_MARK}{problem}"


def _are_labels(name: str, cells: Sequence[str]) -> bool:
    """Returns whether most values are names, codes or JSON, rather than sentences or numbers."""
    if not cells:  # a sorted file may start with one label, but an optional column may have nothing else
        return read_name(name).part not in (SYSTEM, TOOLS, HISTORY, CONTEXT)
    num_others = sum(_is_sentence(cell) or bool(_NUMBER.fullmatch(cell)) for cell in cells)
    return 2 * num_others <= len(cells)


def _is_sentence(cell: str) -> bool:
    if cell.startswith(("[", "{")):
        return False
    return len(cell.split(maxsplit=4)) > 4 or cell.rstrip().endswith(tuple(".!?\u3002\uff01\uff1f"))


def _are_literals(cells: Sequence[str]) -> bool:
    enough = _MIN_LITERAL_SHARE * len(cells)
    bracketed = [cell for cell in cells if cell.startswith(("[", "{")) and cell.endswith(("]", "}"))]
    if len(bracketed) < enough:
        return False
    others = [cell for cell in bracketed if not _is_json(cell)]
    # A dict may hold objects, such as timestamps.
    num_literals = sum(cell.startswith(("{'", "[{'")) or convert_to_json(cell) is not None for cell in others)
    return num_literals > 0 and len(bracketed) - len(others) + num_literals >= enough


def _is_json(cell: str) -> bool:
    try:
        json.loads(cell)
    except (ValueError, RecursionError):
        return False
    return True
