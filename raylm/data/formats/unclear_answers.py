"""Rejects a row that would train on a cell that files/unclear_cells.py has marked."""

from collections.abc import Mapping
from typing import Any

from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.problems import OpenChoice
from raylm.data.row_json import MissingText, PythonText
from raylm.data.schema import MESSAGE_LISTS
from raylm.utils.formatting import shorten_text

_MAX_SHOWN_CHARS = 60


def check_answers(row: ParsedRow, instance: Mapping[str, Any]) -> None:
    """Raises OpenChoice if an answer is a Python literal, or if a text that the row needs is a word like `NULL`."""
    for name, cell in instance.items():
        if isinstance(cell, MissingText) and _needs_cell(row, name, cell):
            raise OpenChoice(
                f"{name} is {cell}, which is how programs write a missing value.",
                "Set null_cells=empty to skip such rows, or null_cells=text to use the word. Or fill in those cells.",
                "null_cells=empty",
            )
        if isinstance(cell, PythonText) and name not in row.ignored_columns and cell in _list_answers(row):
            raise OpenChoice(
                f"{name} is a Python literal, not JSON: {shorten_text(cell, _MAX_SHOWN_CHARS)}.",
                "Set python_literals=json to convert such cells, or python_literals=text to use them as they are. "
                "Or save the rows as JSON Lines.",
                "python_literals=json",
            )


def _needs_cell(row: ParsedRow, name: str, cell: MissingText) -> bool:
    if name in row.empty.split(" or "):  # a list in `columns` has left it out
        return True
    return _contains(row.value, cell)


def _contains(value: object, cell: MissingText) -> bool:
    """Compares identities, since another column may have the same word as text."""
    if isinstance(value, Mapping):
        return _contains(list(value.values()), cell)
    if isinstance(value, list | tuple):
        return any(_contains(inner, cell) for inner in value)
    return value is cell


def _list_answers(row: ParsedRow) -> list[str]:
    if row.kind == "text2text":
        return [row.text_pair[1]]
    fields = row.value if isinstance(row.value, dict) else {}
    messages = [message for key in MESSAGE_LISTS for message in fields.get(key, ())]
    return [message["content"] for message in messages if message["role"] == "assistant"]
