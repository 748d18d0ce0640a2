"""Guesses how a dataset's columns map to a conversation, based on their names and sample values.

`guess_roles` is cautious, because its result is applied. `suggest_columns` goes further, but only for advice, which
data/sources/advice.py tests on the rows before a user sees it.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import islice
from typing import Any

from pydantic import JsonValue

from raylm.data.formats.content import (
    CHOSEN,
    COMPLETION,
    COMPLETION_PARTS,
    CONTEXT,
    HEADING_WORDS,
    HISTORY,
    LABEL_COLUMNS,
    OTHER,
    PROMPT,
    REASONING,
    REJECTED,
    SYSTEM,
    TOOLS,
    PromptUse,
    UsedTexts,
    flatten_texts,
    has_value,
    is_boolean,
    is_content,
    is_frequent,
    is_label,
    is_media,
    is_messages,
    is_repeated,
    parse_container,
    read_name,
)
from raylm.data.formats.labels import find_label_columns, find_option_columns, is_row_id, refers_to_unmarked_options
from raylm.data.formats.parse import FORMATS, find_content, parse_row
from raylm.data.formats.parse_prompts import PROMPT_COLUMN_KEYS
from raylm.data.formats.renaming import (
    COMPLETION_KEYS,
    IMAGE_KEYS,
    PROMPT_SOURCE_KEYS,
    Aliases,
    Columns,
    fold_name,
    get_mapped_columns,
)
from raylm.data.formats.transcripts import parse_transcript
from raylm.data.schema import LayoutProblem, RowProblem

Rows = Sequence[Mapping[str, Any]]
_Names = dict[str, list[str]]
"""Part of a conversation, or key of a format -> names of its columns."""
_CHAT = "chat"
"""Part for the lists of messages that contain the prompt."""
_LABEL = "label"
_KEYS = {"history", "functions", "margin", *PROMPT_COLUMN_KEYS}.union(*(spec.keys for spec in FORMATS.values()))


def match_spelling(rows: Rows, columns: Columns) -> Aliases:
    """Returns aliases for the columns that are a format's keys but for case and spaces, unless `columns` maps them."""
    if columns.keys() & PROMPT_SOURCE_KEYS and any(columns.keys() >= set(spec.keys) for spec in FORMATS.values()):
        return {}  # the user's mapping is complete
    taken = _KEYS | get_mapped_columns(columns) | columns.keys()
    aliases = {name: fold_name(name) for row in rows for name in row if name not in taken and fold_name(name) in _KEYS}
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
    values = ((name, value) for name in roles for value in _collect_values(name, rows))
    if not roles or any(isinstance(value, list | dict) or is_media(name, value) for name, value in values):
        return {}
    return roles if 2 * sum(map(_has_known_format, rows)) < len(rows) else {}


def guess_response(rows: Rows, columns: Columns) -> Aliases:
    """Returns an alias for the response to a mapped prompt, if exactly one other column is named like a completion."""
    values = _find_longest_values(rows)
    names = [name for name in values.keys() - get_mapped_columns(columns) if _read_role(name) in COMPLETION_PARTS]
    if len(names) != 1 or fold_name(names[0]) in ("response", "completion") or _read_role(names[0]) != COMPLETION:
        return {}
    return {name: "response" for name in names if _can_be_turn(name, values[name])}


def list_columns(rows: Rows) -> list[str]:
    """Returns the rows' column names in order of first appearance."""
    return list(dict.fromkeys(name for row in rows for name in row))


def suggest_columns(rows: Rows, prompt_use: PromptUse | None = None) -> dict[str, str | tuple[str, ...]]:
    """Returns the likely `columns` of a dataset, without keys that already have the right name.

    Args:
        rows: Raw examples from the files.
        prompt_use: Set if the rows are used as prompts, and need no completion.
    """
    values = _find_longest_values(rows)
    media = [name for name in values if is_media(name, values[name])]
    values = {name: value for name, value in values.items() if name not in media}
    if prompt_use is None and not media and (classification := _suggest_classification(rows, values)) is not None:
        return classification
    parts = _group_columns(rows, values, prompt_use)
    if not parts[_CHAT] and not any(is_messages(values[name]) for name in parts[CHOSEN]):
        _complete_turn(parts, values, needs_completion=prompt_use is None)
    elif not parts[PROMPT] and not parts[_CHAT]:
        parts[PROMPT] = parts.pop(CONTEXT, [])
    if prompt_use is None:
        parts[CONTEXT] += _find_short_context(rows, parts, values)
    if _has_alternatives(parts, values) or _loses_option_letters(rows, parts, values):
        return {}
    columns: dict[str, str | tuple[str, ...]] = {}
    keys = _choose_keys(parts, values, needs_completion=prompt_use is None)
    images = [name for name in media if read_name(name).names_images]
    images += [name for name in list_columns(rows) if fold_name(name) in IMAGE_KEYS and _collect_values(name, rows)]
    has_images = any(_collect_values(key, rows) for key in IMAGE_KEYS)
    if len(images) == 1 and keys and "text" not in keys and not has_images:
        keys["images"] = images
    for key, names in keys.items():
        is_plain = len(names) == 1 and not any(
            _needs_conversion(key, value) for value in _collect_values(names[0], rows)
        )
        if is_plain and names == [key]:
            continue
        if is_plain and _is_always_set(names[0], rows):
            columns[key] = names[0]
        elif names:
            columns[key] = tuple(names)
    return columns


def _is_id_or_blank(name: str, rows: Rows) -> bool:
    """Whether a column has an ID's name, numbers the rows under any name, or is empty."""
    values = [str(value) for value in _collect_values(name, rows)]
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
    if not isinstance(values[prompt], str) or _has_alternatives(defaultdict(list, {COMPLETION: [response]}), values):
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


def _suggest_classification(rows: Rows, values: Mapping[str, Any]) -> dict[str, str | tuple[str, ...]] | None:
    """Returns the `columns` of a table of texts and labels: empty if the labels compete, None for other tables."""
    for name, value in values.items():
        if not isinstance(value, str) or read_name(name).part in COMPLETION_PARTS:
            continue
        if (fold_name(name) == "text" or _has_content(name, rows)) and (labels := find_label_columns(values, name)):
            if len({read_name(label).stem[0] for label in labels}) == 1:  # `label_text` spells out `label`
                labels = [label for label in labels if _is_words(values[label])] or labels
            if len(labels) > 1:
                return {}
            return {"prompt": name, "response": labels[0] if _is_always_set(labels[0], rows) else tuple(labels)}
    return None


def _find_longest_values(rows: Rows) -> dict[str, Any]:
    """Returns the longest value of each column, apart from images, with JSON texts of messages parsed."""
    values: dict[str, Any] = {}
    for name in (name for name in list_columns(rows) if fold_name(name) not in IMAGE_KEYS):
        longest = max(_collect_values(name, rows), key=lambda value: len(str(value)), default="")
        container = parse_container(longest)
        if is_messages(container) or read_name(name).part == HISTORY:
            values[name] = container
        else:
            values[name] = longest
    return values


def _collect_values(name: str, rows: Rows) -> list[JsonValue]:
    return [row[name] for row in rows if has_value(row.get(name))]


def _is_always_set(name: str, rows: Rows) -> bool:
    return all(name in row for row in rows)


def _group_columns(rows: Rows, values: dict[str, Any], prompt_use: PromptUse | None) -> _Names:
    """Returns the columns with content by their part. Removes columns that repeat others from `values`."""
    names = [name for name in values if _has_content(name, rows) or _is_short_part(name, values)]
    for name in sorted(names, key=lambda name: is_messages(values[name])):
        if _repeats_others(name, [other for other in names if other != name], rows, values):
            names.remove(name)
            del values[name]
    parts: _Names = defaultdict(list)
    for name in names:
        part = read_name(name).part
        if is_messages(values[name]) and part not in (HISTORY, *COMPLETION_PARTS):
            part = _CHAT
        elif part == HISTORY and not isinstance(values[name], list) and has_value(values[name]):
            part = CONTEXT
        is_for_rewards = prompt_use and part in (OTHER, *COMPLETION_PARTS) and prompt_use.may_omit(name)
        if not is_for_rewards:
            parts[part].append(name)
    if prompt_use:
        return parts
    labels = [name for name in list_columns(rows) if fold_name(name) in LABEL_COLUMNS]
    parts[_LABEL] = [name for name in labels if _is_label(name, rows, parts[COMPLETION])][:1]
    if not parts[REJECTED]:
        parts[COMPLETION] += parts.pop(CHOSEN, [])
    elif not parts[CHOSEN]:
        parts[CHOSEN] = parts.pop(COMPLETION, []) or parts.pop(_CHAT, [])
    if len(parts[_CHAT]) == 2 and not parts[COMPLETION] and not parts[CHOSEN]:
        parts[COMPLETION] = [parts[_CHAT].pop()]
    if not parts[_CHAT] and not parts[PROMPT] and not parts[CONTEXT] and not parts[OTHER]:
        parts[_CHAT] = parts.pop(HISTORY, [])
    return parts


def _has_content(name: str, rows: Rows) -> bool:
    """Whether a column has content. A column with a clear name can have it in rows that were not read."""
    values = _collect_values(name, rows)
    if not values:
        return read_name(name).is_clear
    return is_frequent(sum(is_content(name, value) for value in values), len(values))


def _is_short_part(name: str, values: Mapping[str, Any]) -> bool:
    """Whether a column of short values is part of the prompt: a task, a title above a body, or a source that's the
    text to translate or to edit, and not the origin of the row."""
    if _is_prompt_name(name) and _can_be_turn(name, values[name]):
        return not any(map(is_messages, values.values()))
    if read_name(name).stem[-1] in HEADING_WORDS:
        meanings = [read_name(other) for other in values]
        has_completion = any(meaning.is_clear and meaning.part in COMPLETION_PARTS for meaning in meanings)
        return has_completion and any(meaning.stem[-1] == "body" for meaning in meanings)
    has_target = any(read_name(other).stem in (("target",), ("tgt",)) for other in values)
    return has_target and read_name(name).stem in (("source",), ("src",)) and not {"src", "source"} <= values.keys()


def _repeats_others(name: str, others: Sequence[str], rows: Rows, values: Mapping[str, Any]) -> bool:
    """Whether a column is a copy of some messages, or a text that is made of all other columns."""
    part = read_name(name).part
    rows = [row for row in rows if has_value(row.get(name))]
    if part in (CHOSEN, REJECTED) or not rows:
        return False
    chats = [other for other in others if is_messages(values[other])]
    for row in rows:
        chat_texts = list(flatten_texts([parse_container(row.get(chat)) for chat in chats]))
        texts = list(flatten_texts([row.get(other) for other in others]))
        is_copy = bool(chat_texts) and is_repeated(name, row[name], UsedTexts(chat_texts, chat_texts))
        is_made_of_others = part == OTHER and len(texts) > 1 and all(text.strip() in str(row[name]) for text in texts)
        if not is_copy and not is_made_of_others:
            return False
    return True


def _is_label(name: str, rows: Rows, completion_columns: Sequence[str]) -> bool:
    """Whether a column marks good and bad completions. In rows with the keys of KTO, 0 and 1 always do so."""
    labels = _collect_values(name, rows)
    if any("completion" in row or "messages" in row for row in rows) and labels and labels[0] in (0, 1, "0", "1"):
        return True
    completions = list(flatten_texts([_collect_values(column, rows) for column in completion_columns]))
    return bool(labels) and all(is_label(name, label, completions) for label in labels)


def _complete_turn(parts: _Names, values: Mapping[str, Any], *, needs_completion: bool) -> None:
    """Chooses a prompt and a completion if the names do not show them: from the other columns with content, or else
    from short values."""
    taken = {name for names in parts.values() for name in names}
    spare = [name for name in values if name not in taken and _can_be_turn(name, values[name])]
    spare.sort(key=lambda name: (not read_name(name).is_short_metadata, len(str(values[name]))), reverse=True)
    spare_prompts = [name for name in spare if read_name(name).part == PROMPT and _is_words(values[name])]
    spare_prompts = [name for name in spare_prompts if not read_name(name).is_short_metadata]
    spare_completions = [name for name in spare if read_name(name).part == COMPLETION]
    unnamed = [name for name in spare if read_name(name).part == OTHER and _is_words(values[name])]
    lacks_completion = needs_completion and not parts[COMPLETION] and not parts[CHOSEN]
    lacks_prompt = not parts[PROMPT] and not parts[CONTEXT]
    if lacks_completion and parts[REASONING]:
        parts[COMPLETION] = spare_completions[:1] or parts.pop(REASONING)
    elif lacks_completion and len(parts[OTHER]) > lacks_prompt:
        parts[COMPLETION] = [parts[OTHER].pop()]
    elif lacks_completion and spare_completions:
        parts[COMPLETION] = spare_completions[:1]
    elif lacks_completion and not lacks_prompt:
        pair = _sort_like_row([*parts[PROMPT], *parts[CONTEXT], *unnamed[:1]], values)
        is_reading_task = any(read_name(name).is_clear or name == pair[0] for name in parts[CONTEXT])
        if len(pair) == 2 and not is_reading_task:
            parts.update({CONTEXT: [], PROMPT: pair[:1], COMPLETION: pair[1:]})
        elif parts[PROMPT] or any(_read_role(name) == PROMPT for name in parts[CONTEXT]):  # not a corpus
            parts[COMPLETION] = unnamed[:1]
    elif lacks_completion:
        candidates = [*parts.pop(OTHER, []), *spare_prompts, *unnamed][:2]
        ordered = _sort_like_row(candidates, values)
        parts[PROMPT] = ordered[:1]
        parts[COMPLETION] = ordered[1:]
    if not parts[PROMPT]:
        inputs = [name for name in parts[CONTEXT] if read_name(name).stem[-1].startswith("input")]
        short = [name for name in spare if name not in parts[COMPLETION] and isinstance(values[name], str)]
        spare_prompt = [] if parts[OTHER] else spare_prompts[:1]
        parts[PROMPT] = list(inputs or spare_prompt or parts[CONTEXT] or parts[OTHER] or short[:1])
        for part in (CONTEXT, OTHER):
            parts[part] = [name for name in parts[part] if name not in parts[PROMPT]]


def _find_short_context(rows: Rows, parts: _Names, values: Mapping[str, Any]) -> list[str]:
    """Returns the columns left beside a turn and IDs, such as `tone`, unless a name shows that they're metadata."""
    taken = {name for names in parts.values() for name in names}
    others = [name for name in values if name not in taken and not _is_id_or_blank(name, rows)]
    if not parts[PROMPT] or not parts[COMPLETION] or not all(_can_be_turn(name, values[name]) for name in others):
        return []
    return [name for name in others if read_name(name).part != COMPLETION]


def _can_be_turn(name: str, value: JsonValue) -> bool:
    return not read_name(name).is_metadata and isinstance(value, str | int | float) and not is_boolean(value)


def _is_words(value: JsonValue) -> bool:
    """Whether a value is text with more letters than digits and signs, and no URL."""
    if not isinstance(value, str) or not value.strip():
        return False
    return 2 * sum(map(str.isalpha, value)) >= len("".join(value.split())) and "://" not in value[:8]


def _has_alternatives(parts: _Names, values: Mapping[str, Any]) -> bool:
    """Whether the row has several completions or turns, which must not be joined to one text."""
    for part in (PROMPT, COMPLETION, CHOSEN, REJECTED):
        stems = {read_name(name).stem for name in parts[part]}
        if len(stems) < len(parts[part]):
            return True
    completion_columns = [
        name for part in (COMPLETION, CHOSEN, REJECTED) for name in parts[part] if not is_messages(values[name])
    ]
    for name in completion_columns:
        is_plural = read_name(name).stem[-1] in ("answers", "responses", "outputs", "completions", "solutions")
        if is_plural and isinstance(parse_container(values[name]), list | dict):
            return True
        if isinstance(values[name], list) and len(values[name]) > 1 and name not in COMPLETION_KEYS:
            return True
    return bool(parts[COMPLETION] and not parts[PROMPT]) and any(
        _ends_with_assistant_turn(values[name]) for name in parts[_CHAT]
    )


def _loses_option_letters(rows: Rows, parts: _Names, values: Mapping[str, Any]) -> bool:
    """Returns whether the rows are multiple choice, and joining their columns wouldn't show which option is which."""
    answers = parts[COMPLETION] or [name for name in values if read_name(name).part == COMPLETION]
    others = [name for name in values if not read_name(name).is_metadata]
    has_unmarked = any(refers_to_unmarked_options(rows, answer, name) for answer in answers for name in others)
    return has_unmarked or bool(find_option_columns(values))


def _ends_with_assistant_turn(chat: JsonValue) -> bool:
    if not isinstance(chat, list):
        return False
    last = chat[-1]
    return isinstance(last, dict) and last.get("role", last.get("from")) in ("assistant", "gpt")


def _choose_keys(parts: _Names, values: Mapping[str, Any], *, needs_completion: bool) -> _Names:
    """Returns the keys of a format that supports all parts."""
    names = list(values)
    first_completion = min(map(names.index, parts[COMPLETION]), default=len(names))
    after_completion = [name for name in parts[OTHER] if names.index(name) > first_completion and not parts[_CHAT]]
    context = _sort_like_row(
        [*parts[CONTEXT], *(name for name in parts[OTHER] if name not in after_completion)], values
    )
    completion = [*parts[REASONING], *_sort_like_row([*parts[COMPLETION], *after_completion], values)]
    has_list = parts[COMPLETION] == ["output"] and isinstance(values["output"], list)
    if has_list and not is_messages(values["output"]) and "instruction" not in values:  # LMFlow's ranked outputs
        return {"input": [*parts[SYSTEM], *context, *after_completion, *parts[PROMPT]]}
    keys = {"system": parts[SYSTEM], "tools": parts[TOOLS]}
    completion_key = "completion"
    if not parts[PROMPT]:
        chat = [*parts[HISTORY], *parts[_CHAT]]
        if not parts[COMPLETION] and any(_ends_with_assistant_turn(values[name]) for name in parts[_CHAT]):
            context = parts[CONTEXT]  # the other columns are probably notes about the conversation
        keys["system"] = [*parts[SYSTEM], *context]
        chat_key = "prompt" if parts[COMPLETION] or parts[CHOSEN] else "messages"
        keys[chat_key] = chat
        if chat == ["conversations"] and not parts[COMPLETION] and not parts[_LABEL]:
            keys = {key: columns for key, columns in keys.items() if columns != chat}
    elif context or parts[HISTORY] or parts[_CHAT]:
        keys |= {"history": [*parts[HISTORY], *parts[_CHAT]], "instruction": parts[PROMPT], "input": context}
        completion_key = "output"
    else:
        keys["prompt"] = parts[PROMPT]
        completion_key = "response"
    if parts[CHOSEN]:
        return {**keys, "chosen": parts[CHOSEN], "rejected": parts[REJECTED]}
    if parts[_LABEL] and (completion or parts[_CHAT]):
        return {**keys, "completion": completion, "label": parts[_LABEL]}
    if any(is_messages(values[name]) for name in completion):
        if parts[PROMPT] or parts[_CHAT]:
            return {**keys, "completion": completion}
        return {**keys, "messages": completion}
    if needs_completion and not parts[_CHAT] and not (parts[PROMPT] and completion):
        texts = _sort_like_row([*parts[SYSTEM], *parts[PROMPT], *context, *completion], values)
        if transcripts := [name for name in texts if parse_transcript(values[name])]:
            return {"system": parts[SYSTEM], "tools": parts[TOOLS], "messages": transcripts[:1]}
        is_plain = all(isinstance(values[name], str) and not _is_prompt_name(name) for name in texts)
        return {"text": texts} if is_plain else {}
    if not parts[COMPLETION]:
        completion = []
    return {**keys, completion_key: completion}


def _is_prompt_name(name: str) -> bool:
    last_word = read_name(read_name(name).stem[-1])
    return last_word.part == PROMPT and not last_word.is_short_metadata


def _sort_like_row(names: Collection[str], values: Mapping[str, Any]) -> list[str]:
    return [name for name in values if name in names]


def _needs_conversion(key: str, value: JsonValue) -> bool:
    """Whether a value has to be written as text, which only a list of columns does."""
    is_text_key = key not in ("history", "tools", "label", "images", *COMPLETION_KEYS)
    return is_text_key and not isinstance(value, str) and not is_messages(value)
