"""Parses and validates rows in every supported dataset format. To add a format, add an entry to FORMATS.

A row's format is detected from its keys, or set with `format`. The result is one of a few kinds: a conversation, plain
text, a text with its continuation, a conversation with images, or preference data.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any

from pydantic import JsonValue

from raylm.data.files.readers import LINES
from raylm.data.formats.answers import list_squad_answers, read_answer
from raylm.data.formats.content import (
    LABEL_COLUMNS,
    UsedTexts,
    flatten_texts,
    format_completion,
    has_value,
    is_content,
    is_label,
    is_media,
    is_repeated,
)
from raylm.data.formats.gemini import has_parts, parse_gemini
from raylm.data.formats.images import place_images
from raylm.data.formats.labels import find_label_columns, find_option_columns
from raylm.data.formats.parsed_row import ParsedRow, RowValue
from raylm.data.formats.preferences import (
    RoleMap,
    parse_alpaca_prompt,
    parse_history,
    parse_labeled,
    parse_message_pair,
    parse_openai_pair,
    parse_preference,
    parse_prompt_completion,
    parse_ranked,
    parse_scored,
)
from raylm.data.formats.pretokenized import parse_tokens
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    PROMPT_SOURCE_KEYS,
    Aliases,
    Columns,
    find_ignored_keys,
    find_own_names,
    fold_name,
    get_mapped_columns,
    name_columns,
    name_columns_in,
    rename_columns,
)
from raylm.data.formats.tool_markup import parse_tool_markup
from raylm.data.formats.transcripts import parse_chat
from raylm.data.native_prompts import is_native_prompt
from raylm.data.problems import LayoutProblem, RowProblem, as_utf8
from raylm.data.schema import (
    MESSAGE_LISTS,
    Conversation,
    Message,
    build_conversation,
    check_text,
    describe_type,
    get_optional_text,
    get_required_text,
    starts_with_markup,
)
from raylm.errors import DataError, suggest_name

Parser = Callable[[Mapping[str, Any], RoleMap], ParsedRow]
MayOmit = Callable[[str], bool]
"""For rows that are read as prompts: whether the prompt can do without a column."""


@dataclass(frozen=True, slots=True)
class FormatSpec:
    """A dataset format: its required keys, its parser, a description for users, and columns that are never content.

    If other datasets use the same keys, `fits` recognizes the format by a row's values.
    """

    keys: tuple[str, ...]
    parse: Parser
    summary: str
    metadata: tuple[str, ...] = ()
    fits: Callable[[Mapping[str, Any]], bool] | None = None


class _TrackedRow(dict[str, Any]):
    """A row that records which of its keys are read."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__(values)
        self.read_keys: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        self.read_keys.add(key)
        return dict.__getitem__(self, key)

    def get(self, key: str, default: Any = None) -> Any:
        self.read_keys.add(key)
        return dict.get(self, key, default)


def parse_row(
    instance: JsonValue | Mapping[str, Any],
    format_name: str,
    role_map: RoleMap,
    columns: Columns,
    aliases: Aliases | None = None,
) -> ParsedRow:
    """Parses a row.

    Args:
        format_name: A key of FORMATS, or `auto`.

    Raises:
        RowProblem: The row is malformed. It's a LayoutProblem if changing `columns` might help.
    """
    renamed = rename_columns(instance, columns, aliases)
    assert isinstance(instance, dict)  # checked by `rename_columns`
    own_names = find_own_names(instance, aliases) if aliases else {}
    name = detect_format(renamed, own_names) if format_name == "auto" else format_name
    spec = FORMATS[name]
    for key in spec.keys:
        if key not in renamed:
            raise LayoutProblem(f"has no {key}, which format {name} needs.")
    tracked = _TrackedRow(renamed)
    try:
        row = spec.parse(tracked, role_map)
        may_be_chat = row.kind == "text2text" and format_name == "auto" and tracked.get("type") != "text2text"
        if may_be_chat and _needs_template(tracked, row.text_pair[0]):
            row = _build_conversation_row(_build_single_turn(*row.text_pair), tracked)
        if isinstance(row.value, dict) and ("tools" in row.value or "conversations" in tracked.read_keys):
            row = ParsedRow(row.kind, parse_tool_markup(row.value))
        row = _attach_images(row, renamed.get("images"))
    except RowProblem as problem:
        raise name_columns_in(problem, {**own_names, **columns}) from None
    if columns and (unread := sorted((columns.keys() & renamed.keys()) - tracked.read_keys - set(IMAGE_KEYS))):
        raise LayoutProblem(f"has a column set as {unread[0]}, but its other columns match a format without it.")
    texts = {key: value for key, value in renamed.items() if key in tracked.read_keys and isinstance(value, str)}
    required_keys: tuple[str, ...] = _COMPLETION_KEYS
    if row.kind == "conversation":  # an image needs no prompt
        required_keys += _PROMPT_KEYS
    if empty := [key for key in required_keys if key in texts and not texts[key].strip()]:
        row.empty = name_columns(empty[0], {**own_names, **columns})
    unread_keys = renamed.keys() - tracked.read_keys - {"images", *spec.metadata}
    unused = {own_names.get(key, key) for key in unread_keys if has_value(renamed[key])}
    if columns:
        replaced = (instance.keys() & columns.keys()) - get_mapped_columns(columns, instance)
        unused |= {key for key in replaced if has_value(instance[key])}
    row.ignored_keys = find_ignored_keys(renamed)
    row.ignored_columns = tuple(sorted(map(as_utf8, unused)))
    is_native = "instruction" in texts and is_native_prompt(texts["instruction"] or texts.get("input", ""))
    row.has_text_prompt = is_native or not texts.keys().isdisjoint(_PROMPT_KEYS)
    row.may_be_chat = may_be_chat and row.kind == "text2text"
    return row


_COMPLETION_KEYS = ("answer", "answers", "completion", "output", "response", "text")
_PROMPT_KEYS = ("prompt", "question", "query", "patterns")
"""Keys whose empty text is a missing value."""


def _needs_template(instance: Mapping[str, Any], prompt: str) -> bool:
    """Returns whether a row has parts that bare text can't hold, and that its prompt doesn't already spell out."""
    if starts_with_markup(prompt):
        return False
    parts = [instance.get(key) for key in ("system", "tools", "functions", "images", "chat_template_kwargs")]
    return any(has_value(part) and str(part) not in prompt for part in parts)


def find_content(row: ParsedRow, instance: Mapping[str, Any], may_omit: MayOmit | None = None) -> list[str]:
    """Returns the unused columns that have content which the parsed row lacks. It's slow, so use it on samples only."""
    ignored = set(row.ignored_columns)
    if any(name.replace("input_", "") == "error_kind" for name in instance):  # raylm generate or score once failed
        ignored -= {name for name in ignored if name.replace("input_", "") == "error"}
    unused = {as_utf8(name): value for name, value in instance.items() if as_utf8(name) in ignored}
    if not unused or row.kind == "tokens":  # the other columns are the texts that were tokenized
        return []
    names = [name for name, value in unused.items() if is_content(name, value)]
    used = _collect_used_texts(row)
    names = [name for name in names if not is_repeated(name, unused[name], used)]
    if row.kind in ("conversation", "text2text"):  # without their label, bad completions would be trained
        labels = [name for name in unused if fold_name(name) in LABEL_COLUMNS]
        names += [name for name in labels if is_label(name, unused[name], used.completions)]
    if options := find_option_columns(unused):
        prompt = "\n".join(used.prompt)
        names += [name for name in options if str(unused[name]).strip() not in prompt]
    if row.kind != "text":  # a transcript is complete without its recording
        names += [name for name, value in unused.items() if is_media(name, value)]
    elif not names and not may_omit:
        texts = [name for name in instance if fold_name(name) == "text"]
        names = [name for text in texts for name in find_label_columns(instance, text) if name in unused]
    return sorted({name for name in names if not (may_omit and may_omit(name))})


def _collect_used_texts(row: ParsedRow) -> UsedTexts:
    if row.kind == "text":
        return UsedTexts([row.text], [row.text], is_plain=True)
    if row.kind == "text2text":
        return UsedTexts(row.text_pair[:1], row.text_pair[1:])
    if row.kind in ("ranked", "scored"):
        return UsedTexts([row.fields["input"]], list(flatten_texts(row.fields["outputs"])))
    messages = [message for key in MESSAGE_LISTS for message in row.fields.get(key, ())]
    prompt = [message["content"] for message in messages if message["role"] != "assistant"]
    completions = [message["content"] for message in messages if message["role"] == "assistant"]
    reasoning = [message["reasoning"] for message in messages if "reasoning" in message]
    return UsedTexts(prompt, [*reasoning, *completions])


def _attach_images(row: ParsedRow, images: Sequence[JsonValue] | None) -> ParsedRow:
    """Returns a conversation or preference with the images of its row, and rows without images unchanged.

    Args:
        images: Value of the key `images`, or None.

    Raises:
        RowProblem: Another kind of row has images.
    """
    if images is None and not row.has_images:
        return row
    key = {"conversation": "messages", "preference": "prompt"}.get(row.kind)
    completions = []
    if row.kind == "preference":
        completions = [*row.fields["chosen"], *row.fields["rejected"]]
    if key is None or any("images" in message for message in completions):
        problem = "has images, which are supported only in conversations and in preference prompts."
        raise RowProblem(problem, "Convert it to one of these (objective=sft or dpo), or set 'columns.images=[]'.")
    value = {**row.fields, key: place_images(row.fields[key], images or [])}
    if row.kind == "conversation":
        return ParsedRow("image_text", value)
    return ParsedRow(row.kind, value)


def choose_format(setting: str, declared_format: str, columns: Columns) -> str:
    """Returns a file's row format, or `auto`. The user's setting wins, followed by the format that the file declares,
    unless `columns` remaps its keys."""
    if setting != "auto" or not declared_format:
        return setting
    renamed_keys = get_mapped_columns(columns) - columns.keys()
    return declared_format if renamed_keys.isdisjoint(FORMATS[declared_format].keys) else "auto"


def detect_format(instance: Mapping[str, Any], own_names: Mapping[str, str] | None = None) -> str:
    """Returns the name of the first format whose keys a row has.

    LMFlow's lists of outputs have the same keys as `text2text`.

    Raises:
        LayoutProblem: No format matches.
    """
    for name in _match_keys(tuple(instance)):
        if (fits := FORMATS[name].fits) and not fits(instance):
            continue
        outputs = instance.get("output")
        if name == "text2text" and isinstance(outputs, list) and outputs:
            if isinstance(outputs[0], str):
                return "text_to_textlist"
            if isinstance(outputs[0], dict) and {"score", "text"} <= outputs[0].keys():
                return "text_to_scored_textlist"
        return name
    keys = ", ".join(sorted(name_columns(key, own_names or {}) for key in instance)[:8]) or "none"
    raise LayoutProblem(f"has keys ({keys}) that match no format.")


@lru_cache(maxsize=1024)
def _match_keys(keys: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for name, spec in FORMATS.items() if set(spec.keys).issubset(keys))


def check_format(name: str, where: str) -> None:
    """Raises DataError for an unknown format."""
    if name != "auto" and name not in FORMATS:
        raise DataError(where, f"unknown format {name!r}.", suggest_name(name, ("auto", *FORMATS)))


def _build_conversation_row(messages: list[Message], instance: Mapping[str, Any]) -> ParsedRow:
    return ParsedRow("conversation", build_conversation(messages, instance))


def _build_single_turn(prompt: str, completion: str) -> list[Message]:
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]


def _parse_alpaca(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
    assistant_turn: Message = {"role": "assistant", "content": _get_completion(instance, "output")}
    return _build_conversation_row([*parse_alpaca_prompt(instance, role_map), assistant_turn], instance)


def _get_completion(instance: Mapping[str, Any], key: str) -> str:
    value = format_completion(instance[key], key)
    if not isinstance(value, str | None):
        raise LayoutProblem(f"{key} has messages, not text.")
    return check_text(value, key)


def _make_turn_parser(prompt_key: str, completion_key: str, *, has_history: bool = False) -> Parser:
    def parse(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
        if not isinstance(instance[prompt_key], str | None):
            raise LayoutProblem(f"{prompt_key} is {describe_type(instance[prompt_key])}, not text.")
        history = parse_history(instance.get("history") or [], role_map) if has_history else []
        turn = _build_single_turn(get_required_text(instance, prompt_key), _get_completion(instance, completion_key))
        return _build_conversation_row([*history, *turn], instance)

    return parse


def _make_answers_parser(prompt_key: str, answers_key: str, *, has_context: bool = False) -> Parser:
    def parse(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
        if not isinstance(instance[prompt_key], str | None):
            raise LayoutProblem(f"{prompt_key} is {describe_type(instance[prompt_key])}, not text.")
        answer = read_answer(instance, answers_key) if instance[answers_key] is not None else ""
        if not isinstance(answer, str):
            raise LayoutProblem(f"{answers_key} is {describe_type(answer)}, not text.")
        context = get_optional_text(instance, "context") if has_context else ""
        prompt = "\n\n".join(filter(None, [context, get_required_text(instance, prompt_key)]))
        row = _build_conversation_row(_build_single_turn(prompt, check_text(answer, answers_key)), instance)
        return replace(row, empty="" if answer else answers_key)

    return parse


def _parse_messages(instance: Mapping[str, Any], role_map: RoleMap) -> Conversation:
    parse = parse_gemini if has_parts(instance["messages"]) else parse_chat
    return parse("messages", instance, role_map)


def _parse_prompt_completion_row(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
    has_messages = isinstance(format_completion(instance["completion"], "completion"), list | dict)
    if has_messages or isinstance(instance["prompt"], list | dict):
        return ParsedRow("conversation", parse_prompt_completion(instance, role_map))
    return ParsedRow("text2text", (get_required_text(instance, "prompt"), _get_completion(instance, "completion")))


def _parse_text(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
    if isinstance(instance["text"], list):
        raise LayoutProblem("text is a list, not text.")
    row = ParsedRow("text", get_required_text(instance, "text"), add_eos=instance.get("add_eos") is not False)
    return replace(row, document_hash=str(instance["document_hash"])) if instance.get("document_hash") else row


def _parse_text2text(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
    return ParsedRow("text2text", (get_required_text(instance, "input"), _get_completion(instance, "output")))


def _make_parser(kind: str, parse_value: Callable[[Mapping[str, Any], RoleMap], RowValue]) -> Parser:
    return lambda instance, role_map: ParsedRow(kind, parse_value(instance, role_map))


_conversation = _make_parser("conversation", _parse_messages)
_gemini = _make_parser("conversation", partial(parse_gemini, "contents"))
_sharegpt = _make_parser("conversation", partial(parse_chat, "conversations"))
_glaive = _make_parser("conversation", partial(parse_chat, "chat"))
_tokens = _make_parser("tokens", parse_tokens)
_preference = _make_parser("preference", parse_preference)
_message_pair = _make_parser("preference", parse_message_pair)
_openai_pair = _make_parser("preference", parse_openai_pair)
_kto = _make_parser("kto", parse_labeled)
_ranked = _make_parser("ranked", parse_ranked)
_scored = _make_parser("scored", parse_scored)


def _parse_image_text(instance: Mapping[str, Any], role_map: RoleMap) -> ParsedRow:
    """Parses images with a caption, which becomes the assistant turn after a user turn with the images."""
    if "messages" in instance:
        return _conversation(instance, role_map)
    if "conversations" in instance:
        return _sharegpt(instance, role_map)
    if "text" not in instance:
        raise LayoutProblem("has no text.")
    return _build_conversation_row(_build_single_turn("", get_required_text(instance, "text")), instance)


FORMATS: dict[str, FormatSpec] = {
    "paired_text_to_text": FormatSpec(
        ("prompt", "chosen", "rejected"), _preference, "LMFlow: prompt, chosen, rejected"
    ),
    "preference": FormatSpec(("chosen", "rejected"), _preference, "chosen and rejected, texts or messages"),
    "preference_messages": FormatSpec(
        ("chosen_messages", "rejected_messages"), _message_pair, "LLaMA-Factory: chosen_messages, rejected_messages"
    ),
    "openai_preference": FormatSpec(
        ("input", "preferred_output", "non_preferred_output"),
        _openai_pair,
        "OpenAI: input with messages and tools, preferred_output, non_preferred_output",
    ),
    "kto": FormatSpec(("label", "completion"), _kto, "prompt, completion and a true or false label"),
    "kto_messages": FormatSpec(("label", "messages"), _kto, "messages and a true or false label"),
    "rejected_response": FormatSpec(("messages", "rejected_response"), _preference, "ms-swift: pairs with messages"),
    "conversation": FormatSpec(
        ("messages",), _conversation, "LMFlow or OpenAI: messages, system, tools", metadata=("conversation_id",)
    ),
    "hermes": FormatSpec(
        ("conversations", "category", "subcategory"), _sharegpt, "Hermes: ShareGPT with tool tags", ("task", "schema")
    ),
    "sharegpt": FormatSpec(("conversations",), _sharegpt, "ShareGPT: conversations with from and value"),
    "alpaca": FormatSpec(
        ("instruction", "output"), _parse_alpaca, "Alpaca: instruction, input, output, history, system"
    ),
    "prompt_completion": FormatSpec(
        ("prompt", "completion"), _parse_prompt_completion_row, "like text2text, or messages"
    ),
    "prompt_response": FormatSpec(
        ("prompt", "response"), _make_turn_parser("prompt", "response"), "one user turn, one assistant turn"
    ),
    "question_answer": FormatSpec(
        ("question", "answer"), _make_turn_parser("question", "answer"), "one user turn, one assistant turn"
    ),
    "text2text": FormatSpec(("input", "output"), _parse_text2text, "one chat turn; bare text if you set this format"),
    "query_response": FormatSpec(
        ("query", "response"),
        _make_turn_parser("query", "response", has_history=True),
        "ms-swift: query, response, history, system",
    ),
    "xlam": FormatSpec(("query", "answers", "tools"), _make_turn_parser("query", "answers"), "xLAM: calls as answers"),
    "tokens": FormatSpec(("input_ids",), _tokens, "pretokenized data: input_ids, labels, attention_mask"),
    "image_text": FormatSpec(("images",), _parse_image_text, "LMFlow: images with a text, or with messages"),
    "text": FormatSpec(("text",), _parse_text, "plain text, every token trained"),
    LINES: FormatSpec(("text",), _parse_text, "a text file with one example per line, rather than a document"),
    "glaive": FormatSpec(("system", "chat"), _glaive, "Glaive: a transcript, with functions in the system prompt"),
    "gemini": FormatSpec(
        ("contents",),
        _gemini,
        "Gemini: contents with parts, systemInstruction, tools",
        fits=lambda row: has_parts(row["contents"]),
    ),
    "squad": FormatSpec(
        ("question", "answers"),
        _make_answers_parser("question", "answers", has_context=True),
        "SQuAD: context, question, and answers with text and answer_start",
        metadata=("plausible_answers",),
        fits=lambda row: list_squad_answers(row, "answers") is not None,
    ),
    "intents": FormatSpec(
        ("patterns", "responses"),
        _make_answers_parser("patterns", "responses"),
        "a chatbot's intents.json: patterns and responses",
        metadata=("context", "context_set", "context_filter"),
        fits=lambda row: row.keys().isdisjoint(PROMPT_SOURCE_KEYS),
    ),
    "text_to_textlist": FormatSpec(
        ("input", "output"), _ranked, "LMFlow: a text and several continuations, best first"
    ),
    "text_to_scored_textlist": FormatSpec(("input", "output"), _scored, "LMFlow: a text and scored continuations"),
}
"""Formats in detection order, most specific first. The last two share their keys with `text2text`, and `detect_format`
tells them apart."""
