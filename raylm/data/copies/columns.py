"""Removes the columns that the model, rewards and judges don't use from rows that are about to be copied.

A column is unused if its row reads the same without it. Trying that needs no knowledge of formats or `columns`, but
parses the row twice. So rows skip it if they have the same layout as a first row whose parser ignored those columns.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, islice
from typing import Any, NamedTuple

from pydantic import JsonValue

from raylm.config.data import DataConfig
from raylm.data.detection.columns import FORMAT_KEYS
from raylm.data.detection.resolve import NUM_FIRST_ROWS, SourceFile
from raylm.data.detection.rows import parse_raw_row, parse_text
from raylm.data.files.readers import RawRow
from raylm.data.files.table_rows import dump_row
from raylm.data.formats.content import has_value, load_row
from raylm.data.formats.hashes import hash_conversation
from raylm.data.formats.images import PLACEHOLDER
from raylm.data.formats.nested_values import group_paths, keep_paths
from raylm.data.formats.parse_prompts import choose_prompt_format, parse_prompt_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.renaming import get_mapped_columns, get_mapped_names, rename_columns
from raylm.data.problems import DropReason, RowProblem, as_row_problem
from raylm.data.prompts import DatasetPrompt, PromptParser, PromptUse, serialize_reward_arguments
from raylm.data.row_json import SpelledFloat, load_json
from raylm.utils.keys import compute_key

_DECODER = json.JSONDecoder(parse_float=SpelledFloat)
"""Reads a row so that writing it again changes no cell."""
_STAND_IN: JsonValue = {"omitted": True}
"""Counts as a value, so that its column is still reported as unused, but never as content."""


class _Rejection(NamedTuple):
    reason: DropReason
    problem: str


class _Layout(NamedTuple):
    declared_format: str
    columns: tuple[str, ...]
    left_out: tuple[str, ...]


@dataclass(frozen=True)
class RowReader:
    """How a command reads a file's rows.

    Attributes:
        use: Set if they're read as prompts.
        reward_columns: The columns that a prompt's rewards, environment or agent can read. None means all.
    """

    file: SourceFile
    config: DataConfig
    use: PromptUse | None = None
    reward_columns: frozenset[str] | None = None

    @property
    def needs_all_columns(self) -> bool:
        """Whether the user's code may read any column."""
        return self.use is not None and self.reward_columns is None

    def compute_key(self) -> str:
        """Returns a digest of the settings that decide which columns are used."""
        file = self.file
        layout = (file.format, file.columns, file.aliases, sorted(file.checked_columns or ()), file.options.plain)
        if self.use is None:
            return compute_key(layout, self.config.role_map)
        columns = None if self.reward_columns is None else sorted(self.reward_columns)
        use = (columns, self.use.has_kwargs, self.use.has_rewards)
        return compute_key(layout, self.config.role_map, use, self.config.template, self.config.system)

    def read(self, text: str, declared_format: str) -> tuple[object, ...]:
        """Returns all that the command takes from a row, for comparing. If it's rejected, the reason comes first."""
        try:
            if self.use is None:
                return _describe(parse_text(text, declared_format, self.file, self.config.role_map))
            prompt, arguments = self._read_prompt(text, declared_format)
            return prompt, self._select_arguments(arguments)
        except Exception as error:
            return _reject(error), self._read_for_search(text, declared_format)

    def list_ignored_columns(self, raw: RawRow) -> set[str]:
        """Returns the columns that make no difference to any row with the same layout, whatever their values."""
        file = self.file
        ignored: set[str] = set()
        if self.use is None and (row := parse_raw_row(raw, file, self.config.role_map).row):
            ignored = set(row.ignored_columns).difference(FORMAT_KEYS, file.aliases)
        return ignored if file.checked_columns is None else ignored & file.checked_columns

    def identify_prompt(self, raw: RawRow) -> tuple[str, int] | None:
        """Returns what identifies a prompt and covers its unused columns too: all its reward arguments, and the last of
        its `SplitHashes.prefixes`. None if it's rejected."""
        try:
            prompt, arguments = self._read_prompt(raw.text or "", raw.format)
        except Exception:
            return None
        system = {"role": "system", "content": self.config.system}
        turns = [turn for turn in prompt.list_messages() if turn != system]
        return arguments, hash_conversation(turns, [raw.text or ""]).prefixes[-1]

    def clear_arguments(self, arguments: str) -> str:
        """Returns a prompt's reward arguments (`serialize_reward_arguments`) with null in the unused columns."""
        if self.reward_columns is None or not arguments:
            return arguments
        loaded = json.loads(arguments)
        for key in loaded.keys() & {"columns", "mapped"}:
            loaded[key] = {name: cell if name in self.reward_columns else None for name, cell in loaded[key].items()}
        return json.dumps(loaded, ensure_ascii=False)

    def _select_arguments(self, arguments: str) -> dict[str, Any]:
        loaded: dict[str, Any] = json.loads(arguments)
        for key in ("columns", "mapped"):
            cells = loaded.get(key, {})
            loaded[key] = {name: cells[name] for name in self.reward_columns or () if name in cells}
        return loaded

    def _read_prompt(self, text: str, declared_format: str) -> tuple[DatasetPrompt, str]:
        row = self._parser.load(text)
        prompt = self._parser.build_prompt(row, declared_format)
        options = {"tools": list(prompt.tools), "chat_template_kwargs": prompt.chat_template_kwargs}
        return prompt, serialize_reward_arguments(row, self._parser.load_mapped(text), prompt.list_messages(), options)

    def _read_for_search(self, text: str, declared_format: str) -> object:
        """The search for near duplicates also takes rows without a completion."""
        file = self.file
        format_name = choose_prompt_format(file.format, declared_format, file.columns)
        try:
            row = rename_columns(load_row(text, plain=file.options.plain), file.columns, file.aliases)
            return _describe(parse_prompt_row(row, format_name, self.config.role_map))
        except Exception:
            return None

    @cached_property
    def _parser(self) -> PromptParser:
        assert self.use is not None
        file = self.file
        config = self.config
        return PromptParser(
            file.format, file.columns, config.template, config.role_map, config.system, "last", file=file, use=self.use
        )


@dataclass(frozen=True, slots=True)
class ColumnFilter:
    """Leaves out a file's unused columns. The result for a row depends on no other row than those given to `fit`.

    Attributes:
        readers: Every way in which the copy will be read.
        used: The columns that the first rows use. Other rows keep them too, and any more that they need.
        unused: The first rows' other columns.
        known_layouts: The rows that needn't be tried.
        keeps_names: Whether an unused column gets a stand-in, rather than being removed.
    """

    readers: tuple[RowReader, ...]
    used: frozenset[str] = frozenset()
    unused: frozenset[str] = frozenset()
    known_layouts: frozenset[_Layout] = frozenset()
    keeps_names: bool = False

    @classmethod
    def fit(cls, readers: Iterable[RowReader], first_rows: Iterable[RawRow]) -> "ColumnFilter":
        """Returns the filter for a file that starts with these rows."""
        fitted = cls(tuple(readers))
        if fitted.keeps_all:
            return fitted
        for raw in first_rows:
            row = _load_object(raw.text) or {}
            if names := fitted._list_other_columns(row):
                unused = fitted._find_unused(row, names, raw.format, fitted._read(raw.text or "", raw.format))
                used = fitted.used.union(set(names).difference(unused))
                fitted = replace(fitted, used=used, unused=fitted.unused.union(unused) - used)
                if layout := fitted._find_known_layout(raw, row):
                    fitted = replace(fitted, known_layouts=fitted.known_layouts | {layout})
        return fitted

    @property
    def keeps_all(self) -> bool:
        """Whether any column may be used."""
        return not self.readers or any(reader.needs_all_columns for reader in self.readers)

    def apply(self, raw: RawRow) -> RawRow:
        """Returns a row without its unused columns. A row whose columns can't be told apart keeps only its problem."""
        if raw.text is None or self.keeps_all:
            return raw
        return self._drop_nested_values(self._drop_columns(raw))

    def _drop_nested_values(self, raw: RawRow) -> RawRow:
        """Where `columns` has a path such as `ticket.body`, the column's other parts are unused too."""
        names = {name for reader in self.readers for name in get_mapped_names(reader.file.columns)}
        if raw.text is None or not any("." in name for name in names) or not (row := _load_object(raw.text)):
            return raw
        expected = None
        for column, paths in group_paths(names, row).items():
            if (kept := keep_paths(row[column], paths)) is row[column]:
                continue
            expected = expected or self._read(raw.text or "", raw.format)
            text = dump_row({**row, column: kept})
            if self._read(text, raw.format) == expected:  # a reward may name the whole column
                row[column] = kept
                raw = replace(raw, text=text)
        return raw

    def _drop_columns(self, raw: RawRow) -> RawRow:
        assert raw.text is not None
        row = _load_object(raw.text)
        names = self._list_other_columns(row or {})
        if row is not None and not names:
            return raw
        if row and _Layout(raw.format, tuple(row), tuple(names)) in self.known_layouts and _is_ordinary(raw.text):
            return replace(raw, text=self._leave_out(row, names))
        expected = self._read(raw.text, raw.format)
        for text in self._propose(row, names, raw.format, expected) if row else ():
            if self._read(text, raw.format) == expected:
                return replace(raw, text=text)
        rejection = expected[0][0]
        return replace(raw, text=None, problem=rejection.problem) if isinstance(rejection, _Rejection) else raw

    def _find_known_layout(self, raw: RawRow, row: Mapping[str, Any]) -> _Layout | None:
        names = self._list_other_columns(row)
        layout = _Layout(raw.format, tuple(row), tuple(names))
        if layout in self.known_layouts:
            return layout
        is_ignored = all(reader.list_ignored_columns(raw).issuperset(names) for reader in self.readers)
        is_same = self._read(self._leave_out(row, names), raw.format) == self._read(raw.text or "", raw.format)
        return layout if is_ignored and is_same else None

    def _propose(
        self, row: Mapping[str, Any], names: Sequence[str], declared_format: str, expected: object
    ) -> Iterator[str]:
        yield self._leave_out(row, names)
        unused = self._find_unused(row, names, declared_format, expected)
        yield self._leave_out(row, unused)
        yield _clear(row, unused)  # a column's name alone can decide the format, or be part of an error

    def _find_unused(
        self, row: Mapping[str, Any], names: Sequence[str], declared_format: str, expected: object
    ) -> list[str]:
        """Returns as many of the columns as can be cleared together. Halving keeps this quick for a wide row."""
        unused: list[str] = []
        groups = [names]
        while groups:
            group = groups.pop()
            if self._read(_clear(row, [*unused, *group]), declared_format) == expected:
                unused += group
            elif middle := len(group) // 2:
                groups += [group[:middle], group[middle:]]
        return unused

    def _list_other_columns(self, row: Mapping[str, Any]) -> list[str]:
        return [name for name, cell in row.items() if name not in self.used and has_value(cell)]

    def _leave_out(self, row: Mapping[str, Any], names: Iterable[str]) -> str:
        stand_ins = dict.fromkeys(names, _STAND_IN)
        if self.keeps_names:
            return dump_row({**row, **stand_ins})
        mapped = {name for reader in self.readers for name in get_mapped_columns(reader.file.columns)}
        cleared = {**row, **dict.fromkeys(stand_ins)}  # a dataset must have the columns that `columns` names
        return dump_row({name: cell for name, cell in cleared.items() if name in mapped or name not in stand_ins})

    def _read(self, text: str, declared_format: str) -> list[tuple[object, ...]]:
        return [reader.read(text, declared_format) for reader in self.readers]


def fit_to_rows(reader: RowReader, rows: Iterable[RawRow]) -> tuple[ColumnFilter, Iterator[RawRow]]:
    """Returns the filter for a file's rows, and all those rows, of which it has read the first."""
    remaining = iter(rows)
    first_rows = list(islice(remaining, NUM_FIRST_ROWS))
    return ColumnFilter.fit([reader], first_rows), chain(first_rows, remaining)


def _load_object(text: str | None) -> dict[str, Any] | None:
    try:
        row = _DECODER.decode(text or "")
    except (ValueError, RecursionError):
        return None
    return row if isinstance(row, dict) else None


def _is_ordinary(text: str) -> bool:
    """Whether nothing in a row, such as a repeated key, could reject it from any column."""
    try:
        load_json(text)
    except (RowProblem, ValueError, RecursionError):
        return False
    return PLACEHOLDER not in text


def _clear(row: Mapping[str, Any], names: Iterable[str]) -> str:
    return dump_row({**row, **dict.fromkeys(names)})


def _describe(row: ParsedRow) -> tuple[object, ...]:
    return replace(row, ignored_keys=(), ignored_columns=()), row.has_text_prompt, row.may_be_chat


def _reject(error: Exception) -> _Rejection:
    problem = as_row_problem(error)
    return _Rejection(problem.reason, str(problem))
