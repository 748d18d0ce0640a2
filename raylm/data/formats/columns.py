"""Guesses which column of a dataset is which part of a conversation, from the names and values in some rows.

The result is only a guess. data/sources/advice.py tests it on the rows before a user sees it.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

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
from raylm.data.formats.renaming import IMAGE_KEYS

Rows = Sequence[Mapping[str, Any]]
_Names = dict[str, list[str]]
"""Part of a conversation, or key of a format -> names of its columns."""
_CHAT = "chat"
"""Part for the lists of messages that contain the question."""
_LABEL = "label"


def suggest_columns(rows: Rows, prompts: PromptUse | None = None) -> dict[str, str | tuple[str, ...]]:
    """Returns the likely `columns` of a dataset, without keys that already have the right name.

    rows: examples as the files have them. prompts: set if the rows need no answer.
    """
    values = _longest_values(rows)
    media = [name for name in values if is_media(name, values[name])]
    values = {name: value for name, value in values.items() if name not in media}
    parts = _sort_columns(rows, values, prompts)
    if not parts[_CHAT] and not any(is_messages(values[name]) for name in parts[CHOSEN]):
        _complete_turn(parts, values, needs_answer=prompts is None)
    elif not parts[PROMPT] and not parts[_CHAT]:
        parts[PROMPT] = parts.pop(CONTEXT, [])
    if _has_alternatives(parts, values):
        return {}
    columns: dict[str, str | tuple[str, ...]] = {}
    keys = _choose_keys(parts, values, needs_answer=prompts is None)
    images = [name for name in media if read_name(name).names_images]
    has_images = any(_values_of(key, rows) for key in IMAGE_KEYS)
    if len(images) == 1 and keys and "text" not in keys and not has_images:
        keys["images"] = images
    for key, names in keys.items():
        is_plain = len(names) == 1 and not any(_needs_conversion(key, value) for value in _values_of(names[0], rows))
        if is_plain and names == [key]:
            continue
        if is_plain and _is_always_set(names[0], rows):
            columns[key] = names[0]
        elif names:
            columns[key] = tuple(names)
    return columns


def _longest_values(rows: Rows) -> dict[str, Any]:
    """Returns the longest value of each column, apart from images, with JSON texts of messages parsed."""
    values: dict[str, Any] = {}
    for name in dict.fromkeys(name for row in rows for name in row if name not in IMAGE_KEYS):
        longest = max(_values_of(name, rows), key=lambda value: len(str(value)), default="")
        container = parse_container(longest)
        values[name] = container if is_messages(container) or read_name(name).part == HISTORY else longest
    return values


def _values_of(name: str, rows: Rows) -> list[Any]:
    return [row[name] for row in rows if has_value(row.get(name))]


def _is_always_set(name: str, rows: Rows) -> bool:
    return all(name in row for row in rows)


def _sort_columns(rows: Rows, values: dict[str, Any], prompts: PromptUse | None) -> _Names:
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
        is_for_rewards = prompts and part in (OTHER, *COMPLETION_PARTS) and prompts.may_omit(name)
        if not is_for_rewards:
            parts[part].append(name)
    if prompts:
        return parts
    parts[_LABEL] = [name for name in LABEL_COLUMNS if _is_label(name, rows, parts[COMPLETION])][:1]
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
    values = _values_of(name, rows)
    if not values:
        return read_name(name).is_clear
    return is_frequent(sum(is_content(name, value) for value in values), len(values))


def _is_short_part(name: str, values: Mapping[str, Any]) -> bool:
    """Whether the other columns show that a title is that of a question, or that a source is the text to translate or
    to edit, and not the origin of the row."""
    if read_name(name).stem[-1] in HEADING_WORDS:
        meanings = [read_name(other) for other in values]
        has_answer = any(meaning.is_clear and meaning.part in COMPLETION_PARTS for meaning in meanings)
        return has_answer and any(meaning.stem[-1] == "body" for meaning in meanings)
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
        said = list(flatten_texts([parse_container(row.get(chat)) for chat in chats]))
        texts = list(flatten_texts([row.get(other) for other in others]))
        is_copy = bool(said) and is_repeated(name, row[name], UsedTexts(said, said))
        is_made_of_others = part == OTHER and len(texts) > 1 and all(text.strip() in str(row[name]) for text in texts)
        if not is_copy and not is_made_of_others:
            return False
    return True


def _is_label(name: str, rows: Rows, answer_columns: Sequence[str]) -> bool:
    """Whether a column marks good and bad answers. In rows with the keys of KTO, 0 and 1 always do so."""
    labels = _values_of(name, rows)
    if any("completion" in row or "messages" in row for row in rows) and labels and labels[0] in (0, 1, "0", "1"):
        return True
    answers = list(flatten_texts([_values_of(column, rows) for column in answer_columns]))
    return bool(labels) and all(is_label(name, label, answers) for label in labels)


def _complete_turn(parts: _Names, values: Mapping[str, Any], *, needs_answer: bool) -> None:
    """Chooses a question and an answer if the names do not show them: from the other columns with content, or else from
    short values."""
    taken = {name for names in parts.values() for name in names}
    spare = [name for name in values if name not in taken and _can_be_turn(name, values[name])]
    spare.sort(key=lambda name: (not read_name(name).is_short_metadata, len(str(values[name]))), reverse=True)
    spare_questions = [name for name in spare if read_name(name).part == PROMPT and _is_words(values[name])]
    spare_questions = [name for name in spare_questions if not read_name(name).is_short_metadata]
    spare_answers = [name for name in spare if read_name(name).part == COMPLETION]
    unnamed = [name for name in spare if read_name(name).part == OTHER and _is_words(values[name])]
    lacks_answer = needs_answer and not parts[COMPLETION] and not parts[CHOSEN]
    lacks_question = not parts[PROMPT] and not parts[CONTEXT]
    if lacks_answer and parts[REASONING]:
        parts[COMPLETION] = spare_answers[:1] or parts.pop(REASONING)
    elif lacks_answer and len(parts[OTHER]) > lacks_question:
        parts[COMPLETION] = [parts[OTHER].pop()]
    elif lacks_answer and spare_answers:
        parts[COMPLETION] = spare_answers[:1]
    elif lacks_answer and not lacks_question:
        parts[COMPLETION] = unnamed[:1]
    elif lacks_answer:
        candidates = [*parts.pop(OTHER, []), *spare_questions, *unnamed][:2]
        ordered = _in_order(candidates, values)
        parts[PROMPT] = ordered[:1]
        parts[COMPLETION] = ordered[1:]
    if not parts[PROMPT]:
        inputs = [name for name in parts[CONTEXT] if read_name(name).stem[-1].startswith("input")]
        short = [name for name in spare if name not in parts[COMPLETION] and isinstance(values[name], str)]
        choices = (inputs, [] if parts[OTHER] else spare_questions[:1], parts[CONTEXT], parts[OTHER], short[:1])
        parts[PROMPT] = list(next(filter(None, choices), []))
        for part in (CONTEXT, OTHER):
            parts[part] = [name for name in parts[part] if name not in parts[PROMPT]]


def _can_be_turn(name: str, value: Any) -> bool:
    return not read_name(name).is_metadata and isinstance(value, str | int | float) and not is_boolean(value)


def _is_words(value: Any) -> bool:
    """Whether a value is text with more letters than digits and signs, and no address."""
    if not isinstance(value, str) or not value.strip():
        return False
    return 2 * sum(map(str.isalpha, value)) >= len("".join(value.split())) and "://" not in value[:8]


def _has_alternatives(parts: _Names, values: Mapping[str, Any]) -> bool:
    """Whether the row has several answers or turns, which must not be joined to one text."""
    for part in (PROMPT, COMPLETION, CHOSEN, REJECTED):
        stems = {read_name(name).stem for name in parts[part]}
        if len(stems) < len(parts[part]):
            return True
    answers = [name for part in (COMPLETION, CHOSEN, REJECTED) for name in parts[part] if not is_messages(values[name])]
    if any(isinstance(values[name], list) and len(values[name]) > 1 and name != "output" for name in answers):
        return True
    return bool(parts[COMPLETION] and not parts[PROMPT]) and any(
        _ends_with_answer(values[name]) for name in parts[_CHAT]
    )


def _ends_with_answer(chat: Any) -> bool:
    return isinstance(chat, list) and chat[-1].get("role", chat[-1].get("from")) in ("assistant", "gpt")


def _choose_keys(parts: _Names, values: Mapping[str, Any], *, needs_answer: bool) -> _Names:
    """Returns the keys of a format that has a place for each part."""
    names = list(values)
    first_answer = min(map(names.index, parts[COMPLETION]), default=len(names))
    after_answer = [name for name in parts[OTHER] if names.index(name) > first_answer and not parts[_CHAT]]
    context = _in_order([*parts[CONTEXT], *(name for name in parts[OTHER] if name not in after_answer)], values)
    answer = [*parts[REASONING], *_in_order([*parts[COMPLETION], *after_answer], values)]
    if parts[COMPLETION] == ["output"] and isinstance(values["output"], list) and not is_messages(values["output"]):
        return {"input": [*parts[SYSTEM], *context, *after_answer, *parts[PROMPT]]}
    keys = {"system": parts[SYSTEM], "tools": parts[TOOLS]}
    answer_key = "completion"
    if not parts[PROMPT]:
        chat = [*parts[HISTORY], *parts[_CHAT]]
        if not parts[COMPLETION] and any(_ends_with_answer(values[name]) for name in parts[_CHAT]):
            context = parts[CONTEXT]  # the other columns are probably notes about the conversation
        keys["system"] = [*parts[SYSTEM], *context]
        keys["prompt" if parts[COMPLETION] or parts[CHOSEN] else "messages"] = chat
        if chat == ["conversations"] and not parts[COMPLETION] and not parts[_LABEL]:
            keys = {key: columns for key, columns in keys.items() if columns != chat}
    elif context or parts[HISTORY] or parts[_CHAT]:
        keys |= {"history": [*parts[HISTORY], *parts[_CHAT]], "instruction": parts[PROMPT], "input": context}
        answer_key = "output"
    else:
        keys["prompt"] = parts[PROMPT]
        answer_key = "response"
    if parts[CHOSEN]:
        return {**keys, "chosen": parts[CHOSEN], "rejected": parts[REJECTED]}
    if parts[_LABEL] and (answer or parts[_CHAT]):
        return {**keys, "completion": answer, "label": parts[_LABEL]}
    if any(is_messages(values[name]) for name in answer):
        return {**keys, "completion": answer} if parts[PROMPT] or parts[_CHAT] else {**keys, "messages": answer}
    if needs_answer and not parts[_CHAT] and not (parts[PROMPT] and answer):
        texts = _in_order([*parts[SYSTEM], *parts[PROMPT], *context, *answer], values)
        is_plain = all(isinstance(values[name], str) and not _names_question(name) for name in texts)
        return {"text": texts} if is_plain else {}
    return {**keys, answer_key: answer if parts[COMPLETION] else []}


def _names_question(name: str) -> bool:
    last_word = read_name(read_name(name).stem[-1])
    return last_word.part == PROMPT and not last_word.is_short_metadata


def _in_order(names: Collection[str], values: Mapping[str, Any]) -> list[str]:
    return [name for name in values if name in names]


def _needs_conversion(key: str, value: Any) -> bool:
    """Whether a value has to be written as text, which only a list of columns does."""
    is_text_key = key not in ("history", "tools", "label", "images")
    return is_text_key and not isinstance(value, str) and not is_messages(value)
