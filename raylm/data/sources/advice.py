"""Suggests a `columns` mapping when a dataset matches no format, or when its format leaves content unused.

Each suggestion is first tested on the dataset's rows: they must parse, with no content columns left over. The rows are
reread for this, because the offending row often lacks a column such as `context`.
"""

import json
import re
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from raylm.config.data import SourceConfig
from raylm.data.formats.columns import Rows, match_spelling, suggest_columns
from raylm.data.formats.content import PromptUse, has_value, is_content, is_frequent, is_messages, parse_container
from raylm.data.formats.parse import FORMATS, ParsedRow, detect_format, find_content, parse_row
from raylm.data.formats.parse_prompts import detect_prompt_format, parse_prompt_row
from raylm.data.formats.renaming import Columns, rename_columns
from raylm.data.schema import ROLE_ALIASES, ROLES, LayoutProblem, RowProblem, guess_role, load_json, parse_if_json
from raylm.data.sources.copies import find_digest
from raylm.data.sources.readers import RawRow, format_position, read_rows
from raylm.data.sources.resolve import NEUTRAL_KEYS, SourceFile, list_files, read_sample
from raylm.errors import DataError
from raylm.storage.filesystem import format_path, get_scheme
from raylm.utils.formatting import format_count, join_names

DATASET_ADVICE = "To use all columns with content, write the dataset as"
"""How advice begins when it repeats a dataset's path and settings."""
_MAX_ROWS = 20_000
_MAX_FILES = 20
"""Limits of the search for examples in a dataset."""
_NUM_EXAMPLES = 50
"""Number of first rows that are examples, and maximum number of later rows that are, because they have other
columns."""
_UNQUOTED = re.compile(r"[\w./]([\w ./-]*[\w./-])?")
_NO_ADVICE = "Map its columns with `columns`, or convert the rows to a format that supports all their fields."
_OTHERWISE = "Otherwise, use `columns`, or convert the rows to a format that supports all their fields."
_SEE_FORMATS = "`raylm data templates` lists the formats."


def check_content(
    file: SourceFile, parse: Callable[[RawRow, SourceFile], ParsedRow | None], prompt_use: PromptUse | None = None
) -> None:
    """Checks a file's sample for content that its detected format leaves unused. Later rows only get a warning.

    Args:
        parse: Returns a parsed row, or None to skip it.
        prompt_use: Set if the rows are used as prompts.

    Raises:
        DataError: A column with content is unused.
    """
    sample = [raw for raw in read_sample(file) if file.is_guessed(raw.format)]
    rows = {raw: (row, load_json(raw.text)) for raw in sample if raw.text and (row := parse(raw, file))}
    counts = _count_unused_content(rows.values(), prompt_use)
    if not counts:
        return
    first = next(raw for raw in rows if counts.keys() & find_content(*rows[raw], prompt_use))
    _, instance = rows[first]
    renamed = rename_columns(instance, file.columns, file.aliases)
    format_name = detect_prompt_format(renamed) if prompt_use else detect_format(renamed)
    names = join_names(list(counts))
    subject = f"the column {names}, which has" if len(counts) == 1 else f"the columns {names}, which have"
    num_rows = format_count(max(counts.values()), "row")
    problem = f"the detected format {format_name} does not use {subject} content ({num_rows})."
    examples = _read_examples(file.dataset) if file.dataset else []
    setting = _suggest_setting([*examples, instance], file.dataset, prompt_use)
    purpose = "the prompt" if prompt_use else "training"
    explicit = f"format: {format_name}"
    if format_name in ("text2text", "prompt_completion"):  # naming these would also turn off the chat template
        columns = {key: key for key in FORMATS[format_name].keys if key in renamed}
        explicit = f"columns: {_format_yaml({**columns, **file.columns})}"
    ignore = f"If this content is not meant for {purpose}, set `{explicit}` for this dataset."
    if prompt_use and prompt_use.has_kwargs:
        ignore += " If only a reward function needs a column, name it as an argument."
    remedy = f"{setting} {ignore}" if setting else f"{ignore} {_OTHERWISE}"
    raise DataError(format_position(file.path, first.index, first.line), problem, remedy)


def _count_unused_content(
    rows: Collection[tuple[ParsedRow, Mapping[str, Any]]], prompt_use: PromptUse | None
) -> dict[str, int]:
    """Returns the number of rows with content for each unused column that often has some."""
    with_value = Counter(name for row, _ in rows for name in row.ignored_columns)
    with_content = Counter(name for row, instance in rows for name in find_content(row, instance, prompt_use))
    return {name: count for name, count in with_content.items() if is_frequent(count, with_value[name])}


def add_advice(
    problem: LayoutProblem, row: Mapping[str, Any], file: SourceFile | None, prompt_use: PromptUse | None = None
) -> LayoutProblem:
    """Adds a suggested `columns` setting to a row's problem. Pass `prompt_use` if rows don't need a completion."""
    if file and file.dataset:
        modified_ns = 0 if get_scheme(file.path) else Path(file.path).stat().st_mtime_ns
        setting = _suggest_for_dataset(file.dataset.model_dump_json(), type(file.dataset), modified_ns, prompt_use)
    else:
        setting = _suggest_setting([row], None, prompt_use)
    return LayoutProblem(problem.problem, f"{setting or _NO_ADVICE} {_SEE_FORMATS}")


@lru_cache(maxsize=64)
def _suggest_for_dataset(
    dataset_json: str, config_class: type[SourceConfig], modified_ns: int, prompt_use: PromptUse | None
) -> str:
    """Caches the advice until `modified_ns` changes, because every row in a file can have the same problem."""
    dataset = config_class.model_validate_json(dataset_json)
    return _suggest_setting(_read_examples(dataset), dataset, prompt_use)


def _suggest_setting(examples: Rows, dataset: SourceConfig | None, prompt_use: PromptUse | None) -> str:
    """Returns a sentence with the setting that uses all content of the examples, or "" if none was found."""
    neutral = _select_neutral_columns(dataset.columns if dataset else {})
    columns = {**suggest_columns(examples, prompt_use), **neutral}
    if columns == neutral:
        return ""
    # A column that is left over, such as `text`, can have the name of a key of another format.
    format_names = ("auto", *FORMATS) if dataset else ("auto",)
    format_name = next((name for name in format_names if _uses_all_content(examples, name, columns, prompt_use)), None)
    if format_name is None:
        return ""
    if dataset is None:
        return f"Rename each row's keys as in `columns: {_format_yaml(columns)}` (new key: current key)."
    setting = dataset.model_dump(mode="json", exclude_defaults=True, exclude={"format", "columns"})
    if format_name != "auto":
        setting["format"] = format_name
    setting["columns"] = columns
    if find_digest(dataset.path):  # the user has passed a Python object, not this copy of it
        del setting["path"]
        return f"{DATASET_ADVICE} `{{'path': YOUR_DATA, {repr(setting).removeprefix('{')}`."
    setting["path"] = _shorten_path(dataset.path)
    advice = f"{DATASET_ADVICE} `{_format_yaml(setting)}`. In a shell, quote it: 'data={{…}}'."
    if format_name != "auto":
        return advice
    words = shlex.join(f"columns.{key}={_format_names(names)}" for key, names in columns.items())
    return f"{advice} Or, for all datasets, add `{words}`."


def _uses_all_content(examples: Rows, format_name: str, columns: Columns, prompt_use: PromptUse | None) -> bool:
    valid = []
    for example in examples:
        try:
            row = _parse(example, format_name, columns, prompt_use)
        except LayoutProblem:
            return False
        except (RowProblem, RecursionError):
            continue  # a problem of this row only, such as a missing completion
        if prompt_use and not set(row.ignored_columns).isdisjoint(columns.keys() - NEUTRAL_KEYS):
            return False
        prompt_columns = [names for key, names in columns.items() if key in ("prompt", "instruction")]
        if any(isinstance(names, tuple) and example.keys().isdisjoint(names) for names in prompt_columns):
            return False  # the dataset mixes layouts, and the rows of this one would have no prompt
        valid.append((row, example))
    return bool(valid) and 2 * len(valid) >= len(examples) and not _count_unused_content(valid, prompt_use)


def _parse(row: Mapping[str, Any], format_name: str, columns: Columns, prompt_use: PromptUse | None) -> ParsedRow:
    """Parses a row and guesses its unknown roles, for which there is separate advice."""
    role_map = {
        name: guess_role(name) for name in _collect_role_names(row) - {*ROLES, *ROLE_ALIASES, "function", "tool_call"}
    }
    aliases = match_spelling([row], columns)
    if prompt_use:
        return parse_prompt_row(rename_columns(row, columns, aliases), format_name, role_map)
    return parse_row(row, format_name, role_map, columns, aliases)


def _collect_role_names(row: Mapping[str, Any]) -> set[str]:
    names: set[str] = set()
    for value in map(parse_container, row.values()):
        if isinstance(value, list) and is_messages(value):
            names |= {str(turn.get("role", turn.get("from"))) for turn in value if isinstance(turn, dict)}
        elif isinstance(value, dict):
            names |= _collect_role_names({"messages": value.get("messages", [value])})
    return names


def _select_neutral_columns(columns: Columns) -> Columns:
    return {key: names for key, names in columns.items() if key in NEUTRAL_KEYS}


def _read_examples(dataset: SourceConfig) -> list[Mapping[str, Any]]:
    files: list[SourceFile] = []
    with suppress(DataError):  # the problem of the row is still reported
        files = list_files([dataset], for_training=False)[:_MAX_FILES]
    texts = (raw.text for file in files for raw in islice(read_rows(file.path, file.options), _MAX_ROWS // len(files)))
    return _choose_examples(_load_rows(texts))


def _load_rows(texts: Iterable[str | None]) -> Iterator[Mapping[str, Any]]:
    return (row for row in map(parse_if_json, texts) if isinstance(row, dict))


def _choose_examples(rows: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Returns the first rows, and later rows that have other columns with a value or with content."""
    examples: list[Mapping[str, Any]] = []
    layouts: set[frozenset[tuple[str, bool, bool]]] = set()
    for row in rows:
        layout = frozenset((name, has_value(value), is_content(name, value)) for name, value in row.items())
        if len(examples) < _NUM_EXAMPLES or layout not in layouts:
            examples.append(row)
            layouts.add(layout)
        if len(examples) == 2 * _NUM_EXAMPLES:
            break
    return examples


def _shorten_path(path: str) -> str:
    if not get_scheme(path) and Path(path).is_relative_to(Path.cwd()):
        return str(Path(path).relative_to(Path.cwd()))
    return format_path(path)


def _format_names(names: str | tuple[str, ...]) -> str:
    """Returns a value of `columns` for the command line, as `a,b` where that's unambiguous."""
    is_plain_list = isinstance(names, tuple) and len(names) > 1 and all(map(_UNQUOTED.fullmatch, names))
    return ",".join(names) if is_plain_list else _format_yaml(names)


def _format_yaml(value: JsonValue | Mapping[str, Any] | tuple[str, ...]) -> str:
    """Returns a value as YAML in one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format_yaml(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, tuple):
        return "[" + ", ".join(map(_format_yaml, value)) + "]"
    if isinstance(value, str) and _UNQUOTED.fullmatch(value) and value.lower() != "null":
        return value
    return json.dumps(value, ensure_ascii=False)
