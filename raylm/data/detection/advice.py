"""Reports rows that match no format or leave content unused, showing the row and how to map its columns."""

import json
import reprlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from itertools import islice
from typing import Any

from raylm.config.objective import LABELED, PAIRS, PROMPTS, SUPERVISED
from raylm.data.detection.resolve import SourceFile, read_sample
from raylm.data.files.readers import RENAME_FILE, TEXT_SUFFIXES, RawRow, format_position
from raylm.data.formats.content import is_frequent
from raylm.data.formats.parse import FORMATS, MayOmit, ParsedRow, detect_format, find_content
from raylm.data.formats.parse_prompts import detect_prompt_format
from raylm.data.formats.renaming import rename_columns
from raylm.data.problems import LayoutProblem
from raylm.data.schema import load_json
from raylm.errors import DataError, join_names
from raylm.storage.filesystem import get_suffix
from raylm.utils.formatting import format_count

COLUMN_SYNTAX = {
    SUPERVISED: "`columns.prompt=NAME columns.response=NAME`, `columns.messages=NAME` or `columns.text=NAME`",
    PAIRS: "`columns.prompt=NAME columns.chosen=NAME columns.rejected=NAME`",
    LABELED: "`columns.prompt=NAME columns.completion=NAME columns.label=NAME`",
    PROMPTS: "`columns.prompt=NAME`",
}
"""How to map columns for each kind of row."""
_ANY_SYNTAX = f"{COLUMN_SYNTAX[SUPERVISED]} (for preference pairs, {COLUMN_SYNTAX[PAIRS]})"
_MAX_SHOWN_COLUMNS = 30


def check_content(
    file: SourceFile,
    parse: Callable[[RawRow, SourceFile], ParsedRow | None],
    may_omit: MayOmit | None = None,
    hint: str = "",
) -> None:
    """Checks a file's sample for content that its detected format leaves unused. Later rows only get a warning.

    Args:
        parse: Returns a parsed row, or None to skip it.
        may_omit: Set if the rows are used as prompts.
        hint: More advice for the end of the error.

    Raises:
        DataError: A column with content is unused.
    """
    sample = [raw for raw in read_sample(file) if file.is_guessed(raw.format)]
    rows = {raw: (row, load_json(raw.text)) for raw in sample if raw.text and (row := parse(raw, file))}
    counts = _count_unused_content(rows.values(), may_omit)
    if not counts:
        return
    first = next(raw for raw in rows if counts.keys() & find_content(*rows[raw], may_omit))
    _, instance = rows[first]
    renamed = rename_columns(instance, file.columns, file.aliases)
    format_name = detect_prompt_format(renamed) if may_omit else detect_format(renamed)
    names = join_names(list(counts))
    subject = f"the column {names}, which has" if len(counts) == 1 else f"the columns {names}, which have"
    num_rows = format_count(max(counts.values()), "row")
    problem = f"the detected format {format_name} does not use {subject} content ({num_rows})."
    purpose = "the prompt" if may_omit else "training"
    explicit = f"format: {format_name}"
    if format_name in ("text2text", "prompt_completion"):  # naming these would also turn off the chat template
        columns = {key: key for key in FORMATS[format_name].keys if key in renamed}
        explicit = f"columns: {json.dumps({**columns, **file.columns}, ensure_ascii=False)}"
    ignore = f"If this content is not meant for {purpose}, set `{explicit}` for this dataset."
    remedy = f"{_explain_mapping(instance, file, is_prompt=bool(may_omit))} {ignore} {hint}".rstrip()
    raise DataError(format_position(file.path, first.index, first.line), problem, remedy)


def _count_unused_content(
    rows: Collection[tuple[ParsedRow, Mapping[str, Any]]], may_omit: MayOmit | None
) -> dict[str, int]:
    """Returns the number of rows with content for each unused column that often has some."""
    with_value = Counter(name for row, _ in rows for name in row.ignored_columns)
    with_content = Counter(name for row, instance in rows for name in find_content(row, instance, may_omit))
    return {name: count for name, count in with_content.items() if is_frequent(count, with_value[name])}


def add_advice(
    problem: LayoutProblem, row: Mapping[str, Any], file: SourceFile | None, *, is_prompt: bool = False
) -> LayoutProblem:
    """Adds the row and the `columns` syntax to a problem. Set `is_prompt` if rows don't need a completion."""
    return LayoutProblem(problem.problem, _explain_mapping(row, file, is_prompt=is_prompt))


def _explain_mapping(row: Mapping[str, Any], file: SourceFile | None, *, is_prompt: bool) -> str:
    syntax = COLUMN_SYNTAX[PROMPTS] if is_prompt else _ANY_SYNTAX
    if file and file.column_syntax:
        syntax = file.column_syntax
    is_text = file and get_suffix(file.path) in TEXT_SUFFIXES
    rename = f"This file is read as plain text. {RENAME_FILE} " if is_text else ""
    return (
        f"{rename}The row is {_format_row(row)}. Choose its `columns` with {syntax}. "
        "NAME,NAME joins several (docs/data.md#formats). Check the result with `raylm data preview`."
    )


def _format_row(row: Mapping[str, Any]) -> str:
    """Returns a row's columns in order, with shortened values, on one line."""
    shortener = reprlib.Repr()
    shortener.maxstring = 60
    shortener.maxlevel = 2
    shortener.maxlist = 2
    shown = islice(row.items(), _MAX_SHOWN_COLUMNS)
    cells = [f"{shortener.repr(name)}: {shortener.repr(value)}" for name, value in shown]
    if len(row) > len(cells):
        cells.append(f"and {len(row) - len(cells)} more")
    return "{" + ", ".join(cells) + "}"
