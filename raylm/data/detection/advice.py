"""Reports a dataset whose columns match no format or leave content unused, and suggests a mapping that works."""

import json
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import groupby

from raylm.config.objective import LABELED, PAIRS, PROMPTS, SUPERVISED
from raylm.data.detection.columns import Rows, collect_values, find_role_column, list_columns
from raylm.data.detection.lookalikes import holds_names, resembles_cells
from raylm.data.detection.nested_columns import find_examples_column, list_suggestions
from raylm.data.detection.resolve import (
    NEUTRAL_KEYS,
    NUM_CHECKED_ROWS,
    SourceFile,
    is_headerless,
    load_objects,
    read_first_raw_rows,
    read_sample,
    select_sampled_files,
)
from raylm.data.files.readers import RENAME_FILE, TEXT_SUFFIXES, RawRow, format_position
from raylm.data.formats.content import is_filled, is_frequent, load_row
from raylm.data.formats.parse import FORMATS, MayOmit, detect_format, find_content
from raylm.data.formats.parse_prompts import detect_prompt_format
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.renaming import Columns, fold_name, get_mapped_columns, rename_columns
from raylm.data.problems import LayoutProblem, as_utf8
from raylm.errors import ColumnsError, DataError, join_names
from raylm.storage.filesystem import format_path, get_suffix

Parse = Callable[[RawRow, SourceFile], ParsedRow]
"""Parses a row as the command would. See `as_row_problem` for its errors."""

_KEYS = {
    SUPERVISED: ("prompt", "response"),
    PAIRS: ("prompt", "chosen", "rejected"),
    LABELED: ("prompt", "completion", "label"),
    PROMPTS: ("prompt",),
}
_PLAIN_NAME = re.compile(r"(?!(?i:null)$)\w[\w .*-]*")
"""A name that YAML reads as it's written."""


def check_parsed_columns(
    files: Sequence[SourceFile], parse: Parse, kind: str, may_omit: MayOmit | None = None, hint: str = ""
) -> None:
    """Runs `check_layout`, and then checks which columns each sampled file uses."""
    check_layout(files, parse, kind)
    for file in select_sampled_files(files):
        check_content(file, parse, kind, may_omit, hint)
        _check_system_column(file, parse)


def check_layout(files: Sequence[SourceFile], parse: Parse, kind: str) -> None:
    """Raises DataError if a dataset's columns make all of its sampled rows unusable as `kind`, a key of ROW_KINDS."""
    for file in select_sampled_files(files):
        check_whole_examples(file)
    for _, dataset in groupby(select_sampled_files(files), lambda file: file.source):
        if unplaced := _find_unplaced_row(list(dataset), parse):
            file, raw, problem = unplaced
            where = format_position(file.path, raw.index, raw.line)
            if get_suffix(file.path) in TEXT_SUFFIXES:
                raise DataError(where, problem, f"This file is read as plain text. {RENAME_FILE}")
            rows = load_objects(read_sample(file))
            if file.is_guessed(raw.format) and may_lack_header(file, rows):
                problem = "the first row looks like data, not column names."
                mapping = _format_mapping(dict.fromkeys(_KEYS[kind], "NAME"), file.column_syntax)
                remedy = f"Set first_row=data, or add the header {','.join(_KEYS[kind])}. "
                remedy += f"If it already is the header, set {mapping}."
                error = ColumnsError(format_path(file.path), problem, remedy)
                error.overrides = ["first_row=data"]
                raise error
            if name := find_examples_column(rows, file.columns):
                raise _explain_examples(where, name, file)
            raise _advise(where, problem, file, parse, kind)


def may_lack_header(file: SourceFile, rows: Rows) -> bool:
    """Returns whether the first row of a sheet whose columns match no format could be data, as in a word list."""
    return is_headerless(file, rows) or (file.assumes_header and resembles_cells(rows))


def check_whole_examples(file: SourceFile) -> None:
    """Raises DataError if a file with a detected format has one message per row."""
    if file.checked_columns and (role := find_role_column(load_objects(read_sample(file)))):
        problem = (
            f"has one message per row, with its role in the column {role}, but a row must be a whole conversation."
        )
        remedy = "Group each conversation's messages in a `messages` list. To use the texts alone, set `columns.text`."
        raise DataError(format_path(file.path), problem, remedy)


def check_content(file: SourceFile, parse: Parse, kind: str, may_omit: MayOmit | None = None, hint: str = "") -> None:
    """Checks a file's first rows for content that its detected format leaves unused. `SourceFile.check_late_content`
    covers the rest.

    Args:
        may_omit: Set if the rows are used as prompts.
        hint: More advice for the end of the error.

    Raises:
        ColumnsError: A column with content is unused.
    """
    with_value = Counter[str]()
    with_content = defaultdict[str, list[RawRow]](list)
    first_passage: dict[str, RawRow] = {}
    unchecked = replace(file, checked_columns=None)
    for raw in read_sample(file, NUM_CHECKED_ROWS) if file.checked_columns else ():
        if raw.text and (row := _try_parse(parse, raw, unchecked)) and row.ignored_columns:
            instance = load_row(raw.text, plain=file.options.plain)
            with_value.update(name for name in row.ignored_columns if is_filled(name, instance.get(name)))
            for name in find_content(row, instance, may_omit):
                with_content[name].append(raw)
                if file.has_passage(name, instance.get(name)):
                    first_passage.setdefault(name, raw)
    unused = [
        name for name, rows in with_content.items() if name in first_passage or is_frequent(len(rows), with_value[name])
    ]
    if not unused:
        return
    first = first_passage.get(unused[0], with_content[unused[0]][0])
    instance = load_row(first.text or "", plain=file.options.plain)
    renamed = rename_columns(instance, file.columns, file.aliases)
    format_name = detect_prompt_format(renamed) if may_omit else detect_format(renamed)
    names = join_names(unused)
    subject = f"the column {names}, which has" if len(unused) == 1 else f"the columns {names}, which have"
    problem = f"the detected format {format_name} does not use {subject} content."
    explicit = f"format: {format_name}"
    guessed = {key: name for name, key in file.aliases.items() if key != fold_name(name)}
    if guessed or format_name in ("text2text", "prompt_completion"):  # `format` turns off guesses, or the chat template
        columns = {key: guessed.get(key, key) for key in FORMATS[format_name].keys if key in renamed}
        explicit = f"columns: {json.dumps({**columns, **file.columns}, ensure_ascii=False)}"
    error = _advise(format_position(file.path, first.index, first.line), problem, file, parse, kind, unused)
    error.replace_remedy(f"{error.remedy} To ignore that content, set `{explicit}` for this dataset. {hint}".rstrip())
    raise error


def _check_system_column(file: SourceFile, parse: Parse) -> None:
    """Raises ColumnsError if a column is only taken for the system prompt because of its name."""
    if not file.checked_columns or file.location.is_published:
        return
    name = next((name for name, key in file.aliases.items() if key == "system"), "system")
    sample = read_sample(file)
    values = collect_values(name, load_objects(sample))
    if not holds_names(values):
        return
    rows = filter(None, (_try_parse(parse, raw, file) for raw in sample))
    if any(name in row.ignored_columns for row in rows):  # as next to plain text
        return
    examples = join_names([repr(value) for value in dict.fromkeys(values)][:3])
    problem = f"the column {name} would be the system prompt, but it has names rather than instructions: {examples}."
    leave_out = _format_mapping({"system": ()}, file.column_syntax)
    use = _format_mapping({"system": (name,)}, file.column_syntax)  # in a list, rows may lack the column
    raise ColumnsError(format_path(file.path), problem, f"To leave it out, set {leave_out}. To use it, set {use}.")


def _explain_examples(where: str, name: str, file: SourceFile) -> DataError:
    alternative = "If the whole list is the answer, map it as the response in `columns`."
    if name in file.columns.values():
        alternative = f"To join them into one prompt instead, map {name}.* in place of {name}."
    problem = f"has a list in the column {name}, but a row must be a single example."
    return DataError(where, problem, f"Write one row for each of its items. {alternative}")


def _find_unplaced_row(files: Sequence[SourceFile], parse: Parse) -> tuple[SourceFile, RawRow, str] | None:
    """Returns the first row with a LayoutProblem, between its file and its problem. None if any row can be parsed."""
    first = None
    for file in files:
        for raw in read_sample(file) or read_first_raw_rows(file):  # a text file has no sample
            try:
                parse(raw, file)
            except LayoutProblem as problem:
                first = first or (file, raw, str(problem))
            except Exception:  # not about the columns; it's reported with the row when the file is read
                continue
            else:
                return None
    return first


def _try_parse(parse: Parse, raw: RawRow, file: SourceFile) -> ParsedRow | None:
    with suppress(Exception):  # the problem is reported when the row is used
        return parse(raw, file)
    return None


def _advise(
    where: str, problem: str, file: SourceFile, parse: Parse, kind: str, unused: Collection[str] = ()
) -> ColumnsError:
    """Returns an error that suggests a mapping, or else lists the columns to choose from."""
    sample = read_sample(file, NUM_CHECKED_ROWS) if unused else read_sample(file)
    rows = load_objects(sample)
    neutral = {key: names for key, names in file.columns.items() if key in NEUTRAL_KEYS}
    keys = _KEYS[kind] if file.format == "auto" else FORMATS[file.format].keys
    instead = " instead" if file.columns != neutral else ""
    for columns in list_suggestions(rows, keys, content=unused, taken=get_mapped_columns(neutral)):
        mapped = replace(file, columns={**neutral, **columns}, aliases={}, checked_columns=None)
        num_usable = sum(_try_parse(parse, raw, mapped) is not None for raw in sample)
        if 2 * num_usable > len(rows):
            error = ColumnsError(where, problem, f"Try {_format_mapping(columns, file.column_syntax)}{instead}.")
            error.columns = columns
            return error
    mapping = _format_mapping(dict.fromkeys(keys, "NAME"), file.column_syntax)
    names = join_names(map(repr, list_columns(rows)))
    return ColumnsError(where, problem, f"Set {mapping}{instead}, choosing from {names}. NAME,NAME joins several.")


def _format_mapping(columns: Columns, syntax: str) -> str:
    """Fills in a `SourceFile.column_syntax`, quoting names for YAML and the shell where necessary."""
    pairs = []
    overrides = []
    for key, value in columns.items():
        names = [value] if isinstance(value, str) else value
        joined = ",".join(names)
        is_plain = bool(names) and all(map(_PLAIN_NAME.fullmatch, names)) and value != (joined,)
        pairs.append(shlex.quote(f"{key}={joined}"))
        overrides.append(shlex.quote(f"columns.{key}={joined if is_plain else json.dumps(value, ensure_ascii=False)}"))
    mapping = json.dumps(columns, ensure_ascii=False)
    return as_utf8(syntax.format(pairs=" ".join(pairs), overrides=" ".join(overrides), mapping=mapping))
