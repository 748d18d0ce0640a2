"""Reads and writes a row's JSON text, keeping its numbers' spelling and the marks on its doubtful cells.

Rows are passed as JSON text to the worker that renders them. Columnar storage would give nested values (tool schemas,
content parts) the same keys in all rows, which changes the output of a template.

A sheet's reader can't know which columns are used, so it only marks doubtful cells, such as `#N/A`, `NULL` or a Python
literal. Parse rows with `load_row` or `load_json`, which turn the marks into types.
"""

import json
import math
import re
import uuid
from collections import Counter
from collections.abc import Callable
from typing import Any, NoReturn

from pydantic import JsonValue

from raylm.data.problems import RowProblem

PROBLEM_MARK = "\ufdd1"
"""In a row's JSON, separates a cell's text from the reason it can't be used (`UnusableText`)."""
MISSING_MARK = f"{PROBLEM_MARK}missing"
PYTHON_MARK = f"{PROBLEM_MARK}python"
"""These two follow the text of a `MissingText` and a `PythonText`."""
_NUMBER_MARK = uuid.uuid4().hex
_MARKED_NUMBER = re.compile(f'"{_NUMBER_MARK}([^"]*)"')


class SpelledFloat(float):
    """A number that keeps its spelling, such as `24.50`, in `str` and `dump_json`."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


class UnusableText(str):
    """A cell that isn't what its author saw. It rejects its row only if its column is used."""

    problem: str

    @classmethod
    def of(cls, text: str, problem: str) -> "UnusableText":
        """Returns the text with its problem."""
        marked = cls(text)
        marked.problem = problem
        return marked


class MissingText(str):
    """A cell such as `NULL`, which is empty wherever a value is optional."""

    def __bool__(self) -> bool:
        return False


class PythonText(str):
    """A cell with a list or dict as Python prints it."""


class _NotJson(RowProblem):
    """NaN or an infinity, which Python's `json` writes."""


def _refuse_constant(name: str) -> NoReturn:
    raise _NotJson(f"{name} is not JSON.", "Replace it with a number or null.")


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    built = dict(pairs)
    if len(built) < len(pairs):
        ((key, _),) = Counter(key for key, _ in pairs).most_common(1)
        raise RowProblem(f"repeats the key {key!r} in one object, so a value would be lost.", "Rename or remove one.")
    return built


DECODER = json.JSONDecoder(parse_constant=_refuse_constant)
"""Reads JSON as servers do: numbers lose their spelling, and the last value of a repeated key wins."""
_EXACT = json.JSONDecoder(parse_constant=_refuse_constant, parse_float=SpelledFloat, object_pairs_hook=_build_object)
_WITH_CONSTANTS = json.JSONDecoder(parse_float=SpelledFloat, object_pairs_hook=_build_object)
MAX_COLUMNS = 100_000
MAX_DEPTH = 100


def load_json(text: str) -> Any:
    """Parses a JSON text. In a row, NaN is a missing value, and a column with a nested NaN or an infinity is unusable.

    Raises:
        json.JSONDecodeError: The text isn't JSON.
        RowProblem: It repeats a key, is past a limit, or has NaN outside an object.
    """
    try:
        return read_marks(load_strictly(text), text)
    except _NotJson:
        row = _WITH_CONSTANTS.decode(text)
        if not isinstance(row, dict):
            raise
    _check_limits(row, text)
    return {name: _replace_constants(name, cell) for name, cell in row.items()}


def load_strictly(text: str) -> Any:
    """Like `load_json`, for JSON inside a cell, which has no marks and may not have NaN."""
    value = _EXACT.decode(text)
    _check_limits(value, text)
    return value


def _replace_constants(name: str, cell: JsonValue) -> JsonValue:
    if isinstance(cell, float) and math.isnan(cell):
        return None
    text = dump_json(cell)
    try:
        DECODER.decode(text)
    except _NotJson as problem:
        return UnusableText.of(text, f"{name}: {problem}")
    return cell


def read_marks(row: Any, text: str) -> Any:
    """Returns a row, parsed from `text`, with each marked cell as its own type of text."""
    if PROBLEM_MARK in text and isinstance(row, dict):
        return {name.partition(PROBLEM_MARK)[0]: _split_problem(cell) for name, cell in row.items()}
    return row


def _check_limits(value: Any, text: str) -> None:
    if isinstance(value, dict) and len(value) > MAX_COLUMNS:
        raise RowProblem(f"has {len(value):,} columns, more than {MAX_COLUMNS:,}.", "Remove those you don't need.")
    level = [value] if text.count("[") + text.count("{") > MAX_DEPTH else []
    for _ in range(MAX_DEPTH):
        if not level:
            return
        contents = (item.values() if isinstance(item, dict) else item for item in level if not isinstance(item, str))
        level = [item for items in contents for item in items if isinstance(item, dict | list)]
    if level:
        raise RowProblem(f"is nested too deeply, by more than {MAX_DEPTH} levels.", "Flatten it.")


def _split_problem(cell: JsonValue) -> JsonValue:
    if not isinstance(cell, str) or PROBLEM_MARK not in cell:
        return cell
    text, _, problem = cell.partition(PROBLEM_MARK)
    if cell.endswith(MISSING_MARK):
        return MissingText(text)
    return PythonText(text) if cell.endswith(PYTHON_MARK) else UnusableText.of(text, problem)


def dump_json(value: object, *args: Any, dumps: Callable[..., str] = json.dumps, **options: Any) -> str:
    """Like `dumps`, but numbers keep their spelling, and text isn't escaped to ASCII by default."""
    options = options if args else {"ensure_ascii": False, **options}
    return _MARKED_NUMBER.sub(r"\1", dumps(_mark_numbers(value), *args, **options))


def _mark_numbers(value: object) -> object:
    """Turns spelled numbers into marked strings, since `json` has no hook for writing a float."""
    if isinstance(value, dict):
        return {key: _mark_numbers(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_mark_numbers(inner) for inner in value]
    return f"{_NUMBER_MARK}{value!r}" if isinstance(value, SpelledFloat) else value
