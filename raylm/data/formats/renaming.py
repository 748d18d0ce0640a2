"""Maps a row's columns to its format's keys with `columns`, and parses lists stored as JSON text."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from pydantic import JsonValue

from raylm.data.formats.answers import FirstAnswer, read_answer
from raylm.data.formats.content import format_completion, has_value, is_messages, parse_container
from raylm.data.formats.images import PLACEHOLDER
from raylm.data.formats.nested_values import find_column, has_column, list_prefixes, lists_items, read_column
from raylm.data.problems import LayoutProblem, RowProblem, as_utf8
from raylm.data.row_json import MissingText
from raylm.data.schema import MESSAGE_KEYS, WrongType, describe_type, format_as_text, parse_if_json

Columns = Mapping[str, str | tuple[str, ...]]
"""Key in the format -> column in the data, or columns that are joined. An empty list leaves out the column that
has the key's name. A name may also be a path into a column (nested_values.py)."""
Aliases = Mapping[str, str]
"""Column in the data -> the key that raylm has chosen for it. Unlike with `Columns`, a row may lack the column."""

IMAGE_KEYS = ("images", "image")
MESSAGE_COLUMNS = ("messages", "conversations", "chosen_messages", "rejected_messages")
TEXT_OR_MESSAGE_COLUMNS = ("prompt", "completion", "chosen", "rejected", "preferred_output", "non_preferred_output")
_LIST_COLUMNS = (*MESSAGE_COLUMNS, *TEXT_OR_MESSAGE_COLUMNS)
COMPLETION_KEYS = ("answer", "completion", "output", "response", "chosen", "rejected")
PROMPT_SOURCE_KEYS = (
    "prompt",
    "question",
    "query",
    "instruction",
    "input",
    "text",
    "messages",
    "conversations",
    "turns",
)
"""Keys that can hold the prompt, across all formats."""
_NO_TEXT_KEYS = ("history", "tools", "functions", "label")


def rename_columns(
    instance: JsonValue | Mapping[str, Any], columns: Columns, aliases: Aliases | None = None
) -> dict[str, Any]:
    """Renames a row's columns to the format's keys, and parses lists stored as JSON text.

    Raises:
        RowProblem: The row isn't an object, or the columns named in `columns` are missing or can't be joined.
    """
    if not isinstance(instance, dict):
        raise RowProblem(f"is {describe_type(instance)}, not an object.")
    row = instance
    if columns:
        row = _apply_columns(row, columns)
    if aliases:
        keys = {name: key for key, name in find_own_names(row, aliases).items()}
        row = {keys.get(name, name): value for name, value in row.items()}
    if "images" in row or "image" in row:
        row = _collect_images(row)
    lists = {key: _parse_list(key, text) for key, text in row.items() if type(text) is str and text[:1] == "["}
    return {**row, **lists} if lists else row


def fold_name(name: str) -> str:
    """Returns a column's name in lowercase and without surrounding spaces."""
    return name.strip().lower()


def respell_columns(columns: Columns, names: Collection[str]) -> Columns:
    """Returns `columns` with a file's own spelling of each name. `a,b` becomes a list, unless it's a column's name."""
    spellings = {fold_name(name): name for name in names}

    def respell(name: str) -> str:
        for column in list_prefixes(name):
            if column in names or fold_name(column) in spellings:
                return name if column in names else spellings[fold_name(column)] + name[len(column) :]
        return name

    respelled: dict[str, str | tuple[str, ...]] = {}
    for key, wanted in columns.items():
        if isinstance(wanted, str) and ("," not in wanted or respell(wanted) in names):
            respelled[key] = respell(wanted)
        else:
            respelled[key] = tuple(map(respell, wanted.split(",") if isinstance(wanted, str) else wanted))
    return respelled


def find_own_names(row: Mapping[str, Any], aliases: Aliases) -> dict[str, str]:
    """Returns the row's column for each key that an alias has given it. Of several columns, the first wins."""
    if not aliases.keys() <= row.keys() and any(fold_name(name) in PROMPT_SOURCE_KEYS for name in row):
        aliases = {name: fold_name(name) for name in aliases}  # guessed roles don't apply to another layout
    return {key: name for name, key in reversed(list(aliases.items())) if name in row and key not in row}


def get_mapped_columns(columns: Columns, names: Collection[str] | None = None) -> set[str]:
    """Returns the dataset's top-level columns that `columns` reads, such as `answers` for `answers.text`.

    Args:
        names: The dataset's columns. Without them, `a.b` could be either a column or a path, so it gives `a` and `a.b`.
    """
    if names is None:
        return {column for name in get_mapped_names(columns) for column in list_prefixes(name)}
    return {find_column(name, names) for name in get_mapped_names(columns)}


def get_mapped_names(columns: Columns) -> set[str]:
    """Returns the columns and paths in `columns`, as they're written."""
    mapped: set[str] = set()
    for names in columns.values():
        if isinstance(names, str):
            mapped.add(names)
        else:
            mapped.update(names)
    return mapped


def get_ignored_columns(columns: Columns) -> set[str]:
    """Returns the dataset columns that `columns` leaves out, as in `{system: []}`."""
    return {key for key, names in columns.items() if names == ()} - get_mapped_columns(columns)


def name_columns(key: str, columns: Columns) -> str:
    """Returns the dataset's column names for a format key."""
    names = columns.get(key, key)
    return as_utf8(names if isinstance(names, str) else " or ".join(names))


def name_columns_in(problem: RowProblem, columns: Columns) -> RowProblem:
    """Rewrites a problem about an empty cell to use the original column name. Other problems are unchanged."""
    if isinstance(problem, WrongType) and problem.value is None and problem.key in columns:
        return WrongType(name_columns(problem.key, columns), None, problem.expected, problem.remedy)
    return problem


def find_ignored_keys(instance: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the keys of messages that have a value but are not used."""
    ignored: set[str] = set()
    for name, messages in instance.items():
        if type(messages) is not list or name not in _LIST_COLUMNS:
            continue
        for message in messages:
            if type(message) is dict and len(message) > 2:  # nearly all messages have only a role and a content
                ignored |= {key for key in message.keys() - MESSAGE_KEYS if has_value(message[key])}
    return tuple(sorted(map(as_utf8, ignored)))


def _apply_columns(instance: dict[str, Any], columns: Columns) -> dict[str, Any]:
    mapped = get_mapped_columns(columns, instance)
    row = {key: value for key, value in instance.items() if key not in mapped}
    if not columns.keys().isdisjoint(IMAGE_KEYS):  # either key replaces both
        row = {key: value for key, value in row.items() if key not in IMAGE_KEYS}
    for key, names in columns.items():
        if names == ():
            row.pop(key, None)
        elif not isinstance(names, str):
            present = [_read_value(instance, key, name) for name in names if has_column(instance, name)]
            values = [value for value in present if value not in (None, "", [])]
            values = [value for value in values if not isinstance(value, MissingText)]
            if key in COMPLETION_KEYS and len(names) == 1:
                values = [format_completion(value, key) for value in values]
            row[key] = _join(key, values)
        elif has_column(instance, names):
            row[key] = _read_value(instance, key, names)
        else:
            raise LayoutProblem(f"has no column {names!r}, which is set in columns.")
    return row


def _read_value(instance: Mapping[str, Any], key: str, name: str) -> Any:
    if key in COMPLETION_KEYS:
        return read_answer(instance, name)
    value = read_column(instance, name)
    return _join(key, [value]) if value is not None and lists_items(instance, name) else value


def _join(key: str, values: Sequence[JsonValue]) -> JsonValue:
    """Returns the values of several columns as one: messages and images are concatenated, and other values become
    paragraphs of a text."""
    if len(values) == 1 and (key in _NO_TEXT_KEYS or isinstance(values[0], FirstAnswer)):
        return values[0]
    containers = [parse_container(value) for value in values]
    if key in IMAGE_KEYS:
        return [image for cell in containers for image in (cell if isinstance(cell, list) else [cell])]
    if not any(map(is_messages, containers)):
        return "\n\n".join(map(_format_lines, values))
    if len(containers) == 1:
        return containers[0]
    messages: list[JsonValue] = []
    for container in containers:
        if not isinstance(container, list):
            raise LayoutProblem(f"mixes messages and other values in the columns for {key}, so they cannot be joined.")
        messages += container
    return messages


def _format_lines(value: JsonValue) -> str:
    if isinstance(value, list):
        return "\n".join(map(_format_lines, value))
    return format_as_text(value)


def _collect_images(instance: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a row with all its images in the list `images`. Removes the key if the row has none and no position for
    one, as rows without images in a dataset with images."""
    images = instance.get("images") or instance.get("image")
    row = {key: value for key, value in instance.items() if key not in IMAGE_KEYS}
    if isinstance(images, str) and images[:1] == "[":
        images = parse_if_json(images)
    if isinstance(images, list) and images:
        row["images"] = images
    elif images:
        row["images"] = [images]
    elif PLACEHOLDER in str(row):
        row["images"] = []
    return row


def _parse_list(key: str, text: str) -> JsonValue:
    """Returns the list that a JSON text contains, or the text if it has to stay text. Prompts and completions are
    parsed only if they are lists of messages."""
    if key in (*MESSAGE_COLUMNS, "history"):
        return parse_if_json(text)
    if key in TEXT_OR_MESSAGE_COLUMNS:
        value = parse_if_json(text)
        return value if is_messages(value) else text
    return text
