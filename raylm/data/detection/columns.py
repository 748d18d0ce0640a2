"""Guesses how a dataset's columns map to a conversation, based on their names and sample values.

A guess is applied without asking, so only clear cases get one. The others get a suggestion in an error.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Any

from pydantic import JsonValue

from raylm.data.column_names import (
    COMPLETION,
    COMPLETION_PARTS,
    CONTEXT,
    HISTORY,
    OTHER,
    PROMPT,
    REASONING,
    SYSTEM,
    TOOLS,
    read_name,
)
from raylm.data.formats.content import (
    LABEL_COLUMNS,
    flatten_texts,
    has_value,
    is_boolean,
    is_content,
    is_frequent,
    is_media,
    is_messages,
    parse_container,
)
from raylm.data.formats.labels import is_row_id
from raylm.data.formats.parse import FORMATS, find_content, parse_row
from raylm.data.formats.parse_prompts import PROMPT_COLUMN_KEYS
from raylm.data.formats.renaming import (
    PROMPT_SOURCE_KEYS,
    Aliases,
    Columns,
    fold_name,
    get_mapped_columns,
)
from raylm.data.problems import LayoutProblem, RowProblem

Rows = Sequence[Mapping[str, Any]]
FORMAT_KEYS = {"history", "functions", "margin", *PROMPT_COLUMN_KEYS}.union(
    *(spec.keys for spec in FORMATS.values() if not spec.fits)
)
"""The names that give a column its role, whatever its values are."""
_PHRASE = re.compile(r" (a|an|this|my|me|is|are) |^\S+ (the|you|I) |^(I|My) \S+ ")
"""Shows that a few words without punctuation, such as `Write a poem`, aren't a name."""
_LABEL_LISTS = ("tags", "keywords", "categories", "names")
"""Names of metadata that a model can also learn to list."""
_ROLE_COLUMNS = ("role", "speaker", "from", "sender", "author")
_USERS = frozenset(("user", "human", "prompter", "customer", "client"))
_ASSISTANTS = frozenset(("assistant", "gpt", "bot", "ai", "model", "agent", "support"))


def match_spelling(rows: Rows, columns: Columns) -> Aliases:
    """Returns aliases for the columns that are a format's keys but for case and spaces, unless `columns` maps them."""
    if columns.keys() & PROMPT_SOURCE_KEYS and any(columns.keys() >= set(spec.keys) for spec in FORMATS.values()):
        return {}  # the user's mapping is complete
    taken = FORMAT_KEYS | get_mapped_columns(columns, set(list_columns(rows))) | columns.keys()
    aliases = {
        name: fold_name(name) for row in rows for name in row if name not in taken and fold_name(name) in FORMAT_KEYS
    }
    return {name: key for name, key in aliases.items() if key not in columns}


def guess_roles(rows: Rows) -> Aliases:
    """Returns aliases for rows without a known format, if they have one or two columns besides IDs and a name shows
    which is which. Otherwise it returns none."""
    names = list(islice(filter(lambda name: not _is_id_or_blank(name, rows), list_columns(rows)), 3))
    roles = {}
    if len(names) == 1 and fold_name(names[0]) not in PROMPT_SOURCE_KEYS and _has_content(names[0], rows):
        key = {PROMPT: "prompt", CONTEXT: "text"}.get(_read_role(names[0]))
        roles = {names[0]: key} if key else {}
    elif len(names) == 2:
        for prompt, response in (names, names[::-1]):
            if _is_turn(prompt, response, rows, is_in_order=prompt == names[0]):
                roles = {prompt: "prompt", response: "response"}
    values = ((name, value) for name in roles for value in collect_values(name, rows))
    if not roles or any(isinstance(value, list | dict) or is_media(name, value) for name, value in values):
        return {}
    return roles if 2 * sum(map(_has_known_format, rows)) < len(rows) else {}


def guess_response(rows: Rows, columns: Columns) -> Aliases:
    """Returns an alias for the response to a mapped prompt, if exactly one other column is named like a completion."""
    values = _find_longest_values(rows)
    unmapped = values.keys() - get_mapped_columns(columns, values)
    names = [name for name in unmapped if _read_role(name) in COMPLETION_PARTS]
    if len(names) != 1 or fold_name(names[0]) in ("response", "completion") or _read_role(names[0]) != COMPLETION:
        return {}
    return {name: "response" for name in names if _can_be_turn(name, values[name])}


def guess_caption(rows: Rows) -> Aliases:
    """Returns an alias for the only text column of rows that have images but no prompt."""
    values = _find_longest_values(rows)
    if any(fold_name(name) in PROMPT_SOURCE_KEYS for name in values):
        return {}
    texts = [name for name, value in values.items() if _can_be_turn(name, value) and _is_words(value)]
    names = [name for name in values if _has_content(name, rows)] or texts
    if len(names) != 1 or names[0] not in texts:
        return {}
    is_prompt = _read_role(names[0]) == PROMPT or all(
        str(text).endswith("?") for text in collect_values(names[0], rows)
    )
    return {names[0]: "prompt" if is_prompt else "text"}


def lacks_header(rows: Rows) -> bool:
    """Returns whether a sheet's header looks like data: it has a sentence, or a label that other rows have too."""
    names = [name for name in list_columns(rows) if not _is_id_or_blank(name, rows)]
    body = [row for row in rows if list(row) != list(row.values())]
    return any(is_content("", name) or _PHRASE.search(name) or name in collect_values(name, body) for name in names)


def find_role_column(rows: Rows) -> str:
    """Returns the column that says who's speaking if each row is a single message, or else an empty string."""
    for name in list_columns(rows):
        values = {str(value).strip().lower() for value in collect_values(name, rows)}
        is_role = "assistant" in values or not set(read_name(name).stem).isdisjoint(_ROLE_COLUMNS)
        if is_role and values & _USERS and values & _ASSISTANTS:
            others = _find_longest_values(drop_columns(rows, [name]))
            texts = [value for other, value in others.items() if _has_content(other, rows)]
            return name if len(texts) < 2 and not any(map(is_messages, texts)) else ""
    return ""


def suggest_columns(rows: Rows, keys: Sequence[str], *, content: Collection[str], taken: Collection[str]) -> Columns:
    """Returns a likely `columns` setting, or an empty one. The values show which columns matter, and these are taken
    in order, unless their names say otherwise.

    Args:
        keys: The prompt's key, followed by the others that a row needs.
        content: Columns that are known to have content.
        taken: Columns that already have a use.
    """
    values = _find_longest_values(drop_columns(rows, taken))
    names = [name for name in values if not _is_id_or_blank(name, rows)]
    names.sort(key=lambda name: _is_annotation(name, values[name]))
    texts = [name for name in names if name in content or _has_content(name, rows)]
    if any(is_messages(values[name]) for name in texts):
        return {"messages": texts[0]} if len(texts) == 1 else {}
    short = [name for name in names if name not in texts and _is_short_turn(name, values[name])]
    if len(short) > len(keys) - len(texts) > 0:
        return {}  # several labels, and nothing says which to learn
    short.sort(key=lambda name: len(str(values[name])), reverse=True)
    texts += short[: max(0, len(keys) - len(texts))]
    if len(texts) == 1 and "response" in keys and _read_role(texts[0]) in (PROMPT, CONTEXT, OTHER):
        structured = [name for name in values if name not in texts and _is_structured_answer(name, rows)]
        if len(structured) == 1:
            return {"prompt": texts[0], "response": structured[0]}
        if _read_role(texts[0]) != PROMPT:
            return {"text": texts[0]}
    parts = {name: _read_role(name) for name in names if name in texts}
    chosen: dict[str, list[str]] = {key: [] for key in keys}
    for key in reversed(keys[1:]):
        wanted = key if key in COMPLETION_PARTS else COMPLETION
        fitting = [name for name in parts if parts[name] == wanted] or [name for name in parts if parts[name] == OTHER]
        if key == "label":
            fitting = [name for name in names if is_boolean(values[name]) or values[name] in (0, 1, "0", "1")]
        for name in fitting[-1:]:
            chosen[key].append(name)
            parts.pop(name, None)
    unnamed = [name for name in parts if parts[name] == OTHER]
    possible_answers = unnamed if PROMPT in parts.values() else unnamed[1:]
    for name, part in parts.items():
        if part in (SYSTEM, TOOLS, HISTORY):
            chosen.setdefault(part, []).append(name)
        elif part in COMPLETION_PARTS and len(keys) > 1:
            return {}  # reasoning, a second answer or a rating, which only the user can place
        elif part not in COMPLETION_PARTS and (len(keys) > 1 or name not in possible_answers):
            chosen[keys[0]].append(name)
    if not all(chosen.values()):
        return {}
    required = {name for name in names if all(name in row for row in rows)}  # in a list, rows may lack a column
    return {key: tuple(used) if used[1:] or used[0] not in required else used[0] for key, used in chosen.items()}


def drop_columns(rows: Rows, names: Collection[str]) -> Rows:
    """Returns the rows without these columns."""
    return [{name: value for name, value in row.items() if name not in names} for row in rows]


def collect_values(name: str, rows: Rows) -> list[JsonValue]:
    """Returns a column's non-empty values."""
    return [row[name] for row in rows if has_value(row.get(name))]


def list_columns(rows: Rows) -> list[str]:
    """Returns the rows' column names in order of first appearance."""
    return list(dict.fromkeys(name for row in rows for name in row))


def _is_id_or_blank(name: str, rows: Rows) -> bool:
    """Whether a column has an ID's name, numbers the rows under any name, or is empty."""
    values = [str(value) for value in collect_values(name, rows)]
    if is_row_id(name):
        return not any(is_content("", value) for value in values)
    is_counter = any(values == [str(first + offset) for offset in range(len(rows))] for first in (0, 1))
    return _read_role(name) == OTHER and (not values or (is_counter and len(rows) > 2))


def _read_role(name: str) -> str:
    """Returns the part that a name shows in a table of one or two columns."""
    if not name.isascii():  # `año` would be read as the words `a` and `o`
        return OTHER
    meaning = read_name(name)
    return PROMPT if meaning.stem[-1].startswith("input") else meaning.part


def _is_turn(prompt: str, response: str, rows: Rows, *, is_in_order: bool) -> bool:
    """Whether two columns are a prompt and its response. A single vague name needs their order to agree with it."""
    values = _find_longest_values(rows)
    if any(name not in values or is_messages(values[name]) for name in (prompt, response)):
        return False
    if any(read_name(name).is_metadata and not _has_content(name, rows) for name in (prompt, response)):
        return False
    if not isinstance(values[prompt], str) or has_alternatives(response, values[response]):
        return False
    names_prompt = _read_role(prompt) in (PROMPT, CONTEXT)
    if _read_role(response) in (COMPLETION, REASONING):
        is_clear = read_name(response).is_clear or fold_name(response) in LABEL_COLUMNS
        return names_prompt or (_read_role(prompt) == OTHER and (is_in_order or is_clear))
    if _read_role(prompt) == CONTEXT and not _has_content(response, rows):  # a corpus, such as `Story,Writer`
        return False
    is_unnamed = _read_role(response) == OTHER and not read_name(response).is_short_metadata
    return names_prompt and is_in_order and is_unnamed and _has_content(prompt, rows) and _is_words(values[response])


def _has_known_format(row: Mapping[str, Any]) -> bool:
    """Whether a row matches a format. Plain text doesn't count if there's other content beside it."""
    try:
        parsed = parse_row(row, "auto", {}, {}, match_spelling([row], {}))
    except RowProblem as problem:
        return not isinstance(problem, LayoutProblem)
    return parsed.kind != "text" or not find_content(parsed, row)


def _find_longest_values(rows: Rows) -> dict[str, Any]:
    """Returns the longest value of each column, with JSON texts of messages parsed."""
    values: dict[str, Any] = {}
    for name in list_columns(rows):
        longest = max(collect_values(name, rows), key=lambda value: len(str(value)), default="")
        container = parse_container(longest)
        if is_messages(container) or read_name(name).part == HISTORY:
            values[name] = container
        else:
            values[name] = longest
    return values


def _has_content(name: str, rows: Rows) -> bool:
    """Whether a column has content. A column with a clear name can have it in rows that were not read."""
    values = collect_values(name, rows)
    if not values:
        return read_name(name).is_clear
    return is_frequent(sum(is_content(name, value) for value in values), len(values))


def _can_be_turn(name: str, value: JsonValue) -> bool:
    return not read_name(name).is_metadata and isinstance(value, str | int | float) and not is_boolean(value)


def _is_short_turn(name: str, value: JsonValue) -> bool:
    is_text = _can_be_turn(name, value) and (_is_words(value) or _read_role(name) in COMPLETION_PARTS)
    return is_text or _is_annotation(name, value)


def _is_annotation(name: str, value: JsonValue) -> bool:
    """Whether a column has lists or objects that a model could learn to extract, such as entities."""
    value = parse_container(value)
    has_words = isinstance(value, list | dict) and any(map(_is_words, flatten_texts(value)))
    return has_words and not is_messages(value) and _read_role(name) == OTHER and not read_name(name).is_metadata


def _is_structured_answer(name: str, rows: Rows) -> bool:
    """Whether a column has lists or objects that could answer a lone text, even if they're empty or have no words."""
    meaning = read_name(name)
    if meaning.part not in (COMPLETION, OTHER) or (meaning.is_metadata and meaning.stem[-1] not in _LABEL_LISTS):
        return False
    values = [parse_container(row[name]) for row in rows if row.get(name) not in (None, "")]
    is_embedding = any(isinstance(item, float) for value in values if isinstance(value, list) for item in value)
    return bool(values) and all(isinstance(value, list | dict) for value in values) and not is_embedding


def _is_words(value: JsonValue) -> bool:
    """Whether a value is text with more letters than digits and signs, and no URL."""
    if not isinstance(value, str) or not value.strip():
        return False
    return 2 * sum(map(str.isalpha, value)) >= len("".join(value.split())) and "://" not in value[:8]


def has_alternatives(name: str, value: JsonValue) -> bool:
    """Whether a column lists several completions, which must not be trained as one text."""
    is_plural = read_name(name).stem[-1] in ("answers", "responses", "outputs", "completions", "solutions")
    return is_plural and isinstance(parse_container(value), list | dict)
