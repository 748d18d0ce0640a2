"""Suggests a `columns` mapping when a dataset matches no format, or when its format leaves content unused.

Each suggestion is first tested on the dataset's rows: they must parse, with no content columns left over. The rows are
reread for this, because the offending row often lacks a column such as `context`.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from raylm.config.data import SourceConfig
from raylm.data.formats.columns import Rows, suggest_columns
from raylm.data.formats.content import PromptUse, has_value, is_content, is_frequent, is_messages, parse_container
from raylm.data.formats.parse import FORMATS, ParsedRow, detect_format, parse_row
from raylm.data.formats.parse_prompts import detect_prompt_format, parse_prompt_row
from raylm.data.formats.renaming import Columns, rename_columns
from raylm.data.schema import ROLE_ALIASES, ROLES, LayoutProblem, RowProblem, guess_role, parse_if_json
from raylm.data.sources.copies import find_digest
from raylm.data.sources.readers import format_position, read_rows
from raylm.data.sources.resolve import NEUTRAL_KEYS, SourceFile, list_files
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


@dataclass(frozen=True, slots=True)
class UnusedContent:
    """Content columns that a file's detected format doesn't use.

    Attributes:
        index: Index of the first row with such content.
        line: That row's line.
        num_rows: Number of rows with content in one of the columns, among those that were read.
        prompt_use: Set if the rows are used as prompts.
    """

    file: SourceFile
    columns: tuple[str, ...]
    index: int
    line: int
    num_rows: int
    prompt_use: PromptUse | None = None

    def to_error(self) -> DataError:
        """Returns the error that stops a run."""
        raw_rows = (raw for raw in read_rows(self.file.path, self.file.options) if raw.index == self.index)
        first_rows = list(_load_rows(raw.text for raw in islice(raw_rows, 1)))
        examples = first_rows
        if self.file.dataset:
            examples = [*_read_examples(self.file.dataset), *first_rows]
        detect = detect_prompt_format if self.prompt_use else detect_format
        format_name = next((detect(rename_columns(row, self.file.columns)) for row in first_rows), "NAME")
        names = join_names(self.columns)
        if len(self.columns) == 1:
            subject = f"the column {names}, which has"
        else:
            subject = f"the columns {names}, which have"
        num_rows = format_count(self.num_rows, "row")
        problem = f"the detected format {format_name} does not use {subject} content ({num_rows})."
        setting = _suggest_setting(examples, self.file.dataset, self.prompt_use)
        purpose = "the prompt" if self.prompt_use else "training"
        explicit = f"format: {format_name}"
        if format_name in ("text2text", "prompt_completion"):  # naming these would also turn off the chat template
            columns = {key: key for key in FORMATS[format_name].keys if key in first_rows[0]}
            explicit = f"columns: {_format_yaml({**columns, **self.file.columns})}"
        ignore = f"If this content is not meant for {purpose}, set `{explicit}` for this dataset."
        if self.prompt_use and self.prompt_use.has_kwargs:
            ignore += " If only a reward function needs a column, name it as an argument."
        remedy = f"{setting} {ignore}" if setting else f"{ignore} {_OTHERWISE}"
        return DataError(format_position(self.file.path, self.index, self.line), problem, remedy)


class ContentCounter:
    """Counts how often each unused column in a file has content."""

    def __init__(self, file: SourceFile, prompt_use: PromptUse | None = None) -> None:
        self._file = file
        self._prompt_use = prompt_use
        self._num_with_value: Counter[str] = Counter()
        self._num_with_content: Counter[str] = Counter()
        self._first_rows: dict[str, tuple[int, int]] = {}

    def add(self, index: int, line: int, unused_columns: Iterable[str], content_columns: Sequence[str]) -> None:
        """Counts a row. content_columns: the unused columns that have content."""
        self._num_with_value.update(unused_columns)
        self._num_with_content.update(content_columns)
        for name in content_columns:
            self._first_rows.setdefault(name, (index, line))

    def find_unused_content(self) -> UnusedContent | None:
        """Returns the columns that have content in enough rows to stop a run, or None if there are none."""
        counts = self._num_with_content
        names = tuple(name for name, count in counts.items() if is_frequent(count, self._num_with_value[name]))
        if not names:
            return None
        index, line = self._first_rows[names[0]]
        return UnusedContent(self._file, names, index, line, max(counts[name] for name in names), self._prompt_use)


def add_advice(
    problem: LayoutProblem, row: Mapping[str, Any], file: SourceFile | None, prompt_use: PromptUse | None = None
) -> LayoutProblem:
    """Returns a row's problem with suggested `columns` added. prompt_use: set if no completion is needed."""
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
    """Caches the advice, because all rows of a file can have the same problem. modified_ns: part of the cache key."""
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
    return f"{DATASET_ADVICE} `{_format_yaml(setting)}`. In a shell, quote it: 'data={{…}}'."


def _uses_all_content(examples: Rows, format_name: str, columns: Columns, prompt_use: PromptUse | None) -> bool:
    counter = ContentCounter(SourceFile(""))
    num_valid = 0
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
        num_valid += 1
        needed = [name for name in row.content_columns if not (prompt_use and prompt_use.may_omit(name))]
        counter.add(0, 0, row.ignored_columns, needed)
    return num_valid > 0 and 2 * num_valid >= len(examples) and counter.find_unused_content() is None


def _parse(row: Mapping[str, Any], format_name: str, columns: Columns, prompt_use: PromptUse | None) -> ParsedRow:
    """Parses a row and guesses its unknown roles, for which there is separate advice."""
    role_map = {
        name: guess_role(name) for name in _collect_role_names(row) - {*ROLES, *ROLE_ALIASES, "function", "tool_call"}
    }
    if prompt_use:
        return parse_prompt_row(rename_columns(row, columns), format_name, role_map)
    return parse_row(row, format_name, role_map, columns)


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


def _format_yaml(value: JsonValue | Mapping[str, Any] | tuple[str, ...]) -> str:
    """Returns a value as YAML in one line."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_format_yaml(inner)}" for key, inner in value.items()) + "}"
    if isinstance(value, tuple):
        return "[" + ", ".join(map(_format_yaml, value)) + "]"
    if isinstance(value, str) and _UNQUOTED.fullmatch(value) and value.lower() != "null":
        return value
    return json.dumps(value, ensure_ascii=False)
