"""Suggests mappings for rows with nested values, and recognizes the lists that no mapping can use."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from raylm.data.column_names import CHOSEN, COMPLETION, CONTEXT, PROMPT, read_name
from raylm.data.detection.columns import Rows, collect_values, has_alternatives, list_columns, suggest_columns
from raylm.data.formats.answers import list_squad_answers
from raylm.data.formats.content import is_messages, parse_container
from raylm.data.formats.gemini import has_parts
from raylm.data.formats.nested_values import find_column, has_column, read_column
from raylm.data.formats.renaming import COMPLETION_KEYS, PROMPT_SOURCE_KEYS, Columns, fold_name, get_mapped_names

_ANSWER_PATHS = ("*", "text.*", "*.text", "*.answer", "text", "answer")
"""Where a column of several answers may have their texts."""
_PROMPT_LISTS = ("patterns", "questions", "prompts", "queries", "utterances", "examples", "phrases", "text")


def list_suggestions(
    rows: Rows, keys: Sequence[str], *, content: Collection[str], taken: Collection[str]
) -> Iterator[Columns]:
    """Yields mappings to try on the rows, best first. The arguments are `suggest_columns`'s."""
    if columns := _reach_answers(suggest_columns(rows, keys, content=content, taken=taken), rows):
        yield columns
    flat_rows, paths = _flatten(rows, taken)
    columns = suggest_columns(flat_rows, keys, content=content, taken=taken) if paths else {}
    if columns := _reach_answers(columns, flat_rows):
        yield {key: _restore_paths(names, paths) for key, names in columns.items()}


def find_examples_column(rows: Rows, columns: Columns) -> str:
    """Returns the column that lists several prompts or whole examples in each row, or an empty string."""
    prompts = get_mapped_names({key: columns[key] for key in ("prompt", "question", "query") if key in columns})
    names = list_columns(rows)
    texts = [name for name in names if any(isinstance(parse_container(row.get(name)), str) for row in rows)]
    has_prompt = not columns.keys().isdisjoint(PROMPT_SOURCE_KEYS) or any(map(_names_prompt, texts))
    for name in names:
        lists = [parse_container(value) for value in collect_values(name, rows)]
        if not lists or not all(isinstance(value, list) for value in lists):
            continue
        if any(is_messages(value) or has_parts(value) for value in lists):
            continue
        is_named = fold_name(name) in _PROMPT_LISTS or _names_prompt(name)
        if name in prompts or (not has_prompt and (is_named or _holds_examples(lists))):
            return name
    return ""


def _holds_examples(value: object) -> bool:
    """Returns whether a value has objects with both a prompt and an answer, at any depth."""
    if isinstance(value, list):
        return any(map(_holds_examples, value))
    if not isinstance(value, dict):
        return False
    parts = {read_name(key).part for key in value if read_name(key).is_clear or fold_name(key) in ("q", "a")}
    is_example = COMPLETION in parts and not parts.isdisjoint((PROMPT, CONTEXT))
    return is_example or any(map(_holds_examples, value.values()))


def _names_prompt(name: str) -> bool:
    meaning = read_name(name)
    return meaning.is_clear and meaning.part == PROMPT


def _reach_answers(columns: Columns, rows: Rows) -> Columns:
    """Replaces a column of several answers with the path to their texts. Returns no mapping if there's none."""
    reached = dict(columns)
    for key in columns.keys() & COMPLETION_KEYS:
        (name,) = get_mapped_names({key: columns[key]})
        if _holds_examples([parse_container(value) for value in collect_values(name, rows)]):
            return {}
        if any(list_squad_answers(row, name) for row in rows):
            reached[key] = f"{name}.text" if isinstance(columns[key], str) else (f"{name}.text",)
        elif any(has_alternatives(name, value) for value in collect_values(name, rows)):
            paths = [path for step in _ANSWER_PATHS if _leads_to_texts(path := f"{name}.{step}", name, rows)]
            marks_one = any(read_name(other).part in (CHOSEN, COMPLETION) for other in set(list_columns(rows)) - {name})
            if not paths or marks_one:  # as in a multiple-choice question
                return {}
            reached[key] = paths[0] if isinstance(columns[key], str) else (paths[0],)
    return reached


def _leads_to_texts(path: str, name: str, rows: Rows) -> bool:
    filled = [row for row in rows if collect_values(name, [row])]
    if not all(has_column(row, path) for row in filled):
        return False
    values = [read_column(row, path) for row in filled]
    items = [item for value in values for item in (value if isinstance(value, list) else [value])]
    return all(isinstance(item, str) for item in items)


def _flatten(rows: Rows, taken: Collection[str]) -> tuple[Rows, dict[str, str]]:
    """Replaces each object with its keys, and returns their paths too. A key keeps its own name if that's free."""
    columns = set(list_columns(rows))
    names: dict[str, str] = {}
    flat_rows = []
    for row in rows:
        flat: dict[str, Any] = {}
        for column, cell in row.items():
            value = parse_container(cell)
            if not isinstance(value, dict) or column in taken or read_name(column).is_metadata:
                flat[column] = cell
                continue
            for key, inner in value.items():
                path = f"{column}.{key}"
                if path not in names:
                    names[path] = path if key in columns else key
                    columns.add(key)
                flat[names[path]] = inner
        flat_rows.append(flat)
    return flat_rows, {name: path for path, name in names.items()}


def _restore_paths(names: str | tuple[str, ...], paths: Mapping[str, str]) -> str | tuple[str, ...]:
    def restore(name: str) -> str:
        column = find_column(name, paths)
        return paths.get(column, column) + name[len(column) :]

    return restore(names) if isinstance(names, str) else tuple(map(restore, names))
