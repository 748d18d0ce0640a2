"""The dataset formats. A new format is one more row of the table FORMATS.

The format of a row is detected by its keys, or selected with `format`. Parsing returns one of a few kinds of rows: a
conversation, plain text, a text with its continuation, a conversation with images, or rows for alignment. All are
validated here.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from raylm.data.formats.content import (
    LABEL_COLUMNS,
    UsedTexts,
    flatten_texts,
    has_value,
    is_content,
    is_label,
    is_media,
    is_repeated,
    read_name,
)
from raylm.data.formats.images import place_images
from raylm.data.formats.preferences import (
    RoleMap,
    parse_alpaca_prompt,
    parse_labeled,
    parse_message_pair,
    parse_openai_pair,
    parse_preference,
    parse_prompt_completion,
    parse_ranked,
    parse_scored,
)
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    MESSAGE_COLUMNS,
    TEXT_OR_MESSAGE_COLUMNS,
    Columns,
    get_mapped_columns,
    rename_columns,
)
from raylm.data.schema import (
    IGNORE_INDEX,
    MESSAGE_KEYS,
    LayoutProblem,
    Message,
    RowProblem,
    as_utf8,
    build_conversation,
    describe_type,
    get_messages,
    get_optional_text,
    get_required_text,
    parse_conversation,
    parse_messages,
)
from raylm.errors import DataError, suggest_name

Parser = Callable[[Mapping[str, Any], RoleMap], "ParsedRow"]

MESSAGE_LISTS = ("messages", "prompt", "completion", "chosen", "rejected")
"""Keys of the lists of messages in the value of a parsed row."""


RowValue = str | tuple[str, str] | tuple[list[int], list[int], str] | Mapping[str, Any]
"""Value of a parsed row. Its kind determines the member of the union."""


@dataclass(frozen=True, slots=True)
class ParsedRow:
    """A parsed row.

    kind, value: one of the following. `text`, `text_pair`, `tokens` and `fields` return the value with its exact type.
    - `text`: a string
    - `text2text`: (input, output)
    - `tokens`: (input_ids, labels, text of the trained tokens)
    - `conversation`: a Conversation
    - `image_text`: a Conversation whose messages have `images`
    - `preference`: {"prompt", "chosen", "rejected"} as messages, and optionally "margin"
    - `kto`: {"prompt", "completion"} as messages, and "label"
    - `ranked`: {"input", "outputs": [text]}
    - `scored`: {"input", "outputs": [(score, text)]}

    ignored_keys: unused keys of its messages.
    ignored_columns: unused keys of the row itself.
    empty: key of a prompt or completion without text, such as an empty cell of a CSV file.
    content_columns: the `ignored_columns` that look like content (data/formats/content.py).
    has_text_prompt: whether its prompt is a text and not messages, so that it may already have a chat template.
    """

    kind: str
    value: RowValue
    ignored_keys: tuple[str, ...] = ()
    ignored_columns: tuple[str, ...] = ()
    empty: str = ""
    content_columns: tuple[str, ...] = ()
    has_text_prompt: bool = field(default=False, compare=False)

    @property
    def text(self) -> str:
        """The value of a `text` row."""
        assert isinstance(self.value, str), self.kind
        return self.value

    @property
    def text_pair(self) -> tuple[str, str]:
        """Input and output of a `text2text` row."""
        assert isinstance(self.value, tuple), self.kind
        assert len(self.value) == 2, self.kind
        return self.value

    @property
    def tokens(self) -> tuple[list[int], list[int], str]:
        """Input ids, labels, and text of the trained tokens of a `tokens` row."""
        assert isinstance(self.value, tuple), self.kind
        assert len(self.value) == 3, self.kind
        return self.value

    @property
    def fields(self) -> Mapping[str, Any]:
        """The value of a row of any other kind."""
        assert isinstance(self.value, dict), self.kind
        return self.value

    @property
    def omitted(self) -> list[str]:
        """Descriptions of the keys that are not used."""
        keys = [f"the message key {key}" for key in self.ignored_keys]
        return keys + [describe_column(key) for key in self.ignored_columns]

    @property
    def has_images(self) -> bool:
        """Whether a message of the row has images."""
        if not isinstance(self.value, dict):
            return False
        return any("images" in message for key in MESSAGE_LISTS for message in self.value.get(key, ()))


@dataclass(frozen=True, slots=True)
class Format:
    """A dataset format: the keys that a row needs, the function that parses it, and a description for users."""

    keys: tuple[str, ...]
    parse: Parser
    summary: str


class _Row(dict[str, Any]):
    """A row that records which of its keys are read."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        super().__init__(values)
        self.read: set[str] = set()

    def __getitem__(self, key: str) -> Any:
        self.read.add(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self.read.add(key)
        return super().get(key, default)


def parse_row(instance: Any, format_name: str, role_map: RoleMap, columns: Columns) -> ParsedRow:
    """Parses a row. format_name: a key of FORMATS, or `auto`. Raises RowProblem, and its subclass LayoutProblem if
    other `columns` may help."""
    renamed = rename_columns(instance, columns)
    name = detect_format(renamed) if format_name == "auto" else format_name
    form = FORMATS[name]
    missing = [key for key in form.keys if key not in renamed]
    if missing:
        raise LayoutProblem(f"has no {missing[0]}, which format {name} needs.")
    recorded = _Row(renamed)
    row = _with_images(form.parse(recorded, role_map), renamed.get("images"))
    if unread := sorted(columns.keys() - recorded.read - set(IMAGE_KEYS)):
        raise LayoutProblem(f"has {unread[0]} in `columns`, but its other columns have a format without {unread[0]}.")
    texts = (*_ANSWERS, *_QUESTIONS) if row.kind == "conversation" else _ANSWERS  # an image needs no question
    empty = [key for key in texts if key in recorded.read and not str(renamed.get(key, 0)).strip()]
    unused = {key: renamed[key] for key in renamed.keys() - recorded.read - {"images"}}
    unused |= {key: instance[key] for key in (instance.keys() & columns.keys()) - get_mapped_columns(columns)}
    unused = {as_utf8(key): value for key, value in unused.items() if has_value(value)}
    return ParsedRow(
        row.kind,
        row.value,
        ignored_keys=_ignored_keys(renamed),
        ignored_columns=tuple(sorted(unused)),
        empty="".join(empty[:1]),
        content_columns=_find_content(row, unused) if unused else (),
        has_text_prompt=any(key in recorded.read and isinstance(renamed.get(key), str) for key in _QUESTIONS),
    )


def describe_column(name: str) -> str:
    """Returns the entry of an unused column in `ParsedRow.omitted`."""
    return f"the column {name}"


_ANSWERS = ("answer", "completion", "output", "response", "text")
_QUESTIONS = ("prompt", "question")
"""Keys whose empty text is a missing value."""


def _ignored_keys(instance: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the keys of messages that have a value but are not used."""
    ignored: set[str] = set()
    for name in (*MESSAGE_COLUMNS, *TEXT_OR_MESSAGE_COLUMNS):
        messages = instance.get(name)
        for message in messages if type(messages) is list else ():
            if type(message) is dict and len(message) > 2:  # nearly all messages have only a role and a content
                ignored |= {key for key in message.keys() - MESSAGE_KEYS if has_value(message[key])}
    return tuple(sorted(map(as_utf8, ignored)))


def _find_content(row: ParsedRow, unused: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the unused columns that have content which the row lacks."""
    if row.kind == "tokens":  # the other columns are the texts that were tokenized
        return ()
    names = [name for name, value in unused.items() if is_content(name, value)]
    if names:
        used = _used_texts(row)
        names = [name for name in names if not is_repeated(name, unused[name], used)]
    if row.kind in ("conversation", "text2text"):  # without their label, bad answers would be trained
        labels = [name for name in LABEL_COLUMNS if name in unused]
        names += [name for name in labels if is_label(name, unused[name], _used_texts(row).answers)]
    if row.kind != "text":  # articles and web pages are complete without their images
        media = [name for name, value in unused.items() if is_media(name, value)]
        names += [name for name in media if not (row.has_images and read_name(name).names_images)]
    return tuple(sorted(set(names)))


def _used_texts(row: ParsedRow) -> UsedTexts:
    if row.kind == "text":
        return UsedTexts([row.value], [row.value], is_plain=True)
    if row.kind == "text2text":
        return UsedTexts(row.value[:1], row.value[1:])
    if row.kind in ("ranked", "scored"):
        return UsedTexts([row.value["input"]], list(flatten_texts(row.value["outputs"])))
    messages = [message for key in MESSAGE_LISTS for message in row.value.get(key, ())]
    prompt = [message["content"] for message in messages if message["role"] != "assistant"]
    answers = [message["content"] for message in messages if message["role"] == "assistant"]
    reasoning = [message["reasoning"] for message in messages if "reasoning" in message]
    return UsedTexts(prompt, [*reasoning, *answers])


def _with_images(row: ParsedRow, images: Any) -> ParsedRow:
    """Returns a conversation or preference with the images of its row, and rows without images unchanged.

    images: value of the key `images`, or None. Raises RowProblem for other rows with images.
    """
    if images is None and not row.has_images:
        return row
    key = {"conversation": "messages", "preference": "prompt"}.get(row.kind)
    answers = [*row.value["chosen"], *row.value["rejected"]] if row.kind == "preference" else []
    if key is None or any("images" in message for message in answers):
        problem = "has images, which are supported only in conversations and in the prompts of preferences."
        raise RowProblem(problem, "Convert the row to one of these (objective.name=sft or dpo), or remove the images.")
    value = {**row.value, key: place_images(row.value[key], images or [])}
    return ParsedRow("image_text" if row.kind == "conversation" else row.kind, value)


def detect_format(instance: Mapping[str, Any]) -> str:
    """Returns the name of the first format whose keys a row has. Raises LayoutProblem.

    LMFlow's lists of outputs have the same keys as `text2text`.
    """
    if name := _with_keys(tuple(instance)):
        outputs = instance["output"] if name == "text2text" else None
        if isinstance(outputs, list) and outputs:
            return "text_to_scored_textlist" if isinstance(outputs[0], dict) else "text_to_textlist"
        return name
    keys = ", ".join(sorted(map(str, instance))[:8]) or "none"
    raise LayoutProblem(f"has keys ({keys}) that match no format.")


@lru_cache(maxsize=1024)
def _with_keys(keys: tuple[str, ...]) -> str:
    return next((name for name, form in FORMATS.items() if set(form.keys).issubset(keys)), "")


def check_format(name: str, where: str) -> None:
    """Raises DataError for a format that is not in the table."""
    if name != "auto" and name not in FORMATS:
        raise DataError(where, f"unknown format {name!r}.", suggest_name(name, ("auto", *FORMATS)))


def _conversation(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    return ParsedRow("conversation", parse_conversation(instance, roles))


def _sharegpt(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    return _conversation_of(parse_messages(get_messages("conversations", instance), roles), instance)


def _conversation_of(messages: list[Message], instance: Mapping[str, Any]) -> ParsedRow:
    return ParsedRow("conversation", build_conversation(messages, instance))


def _turn(question: str, answer: str) -> list[Message]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def _alpaca(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    answer: Message = {"role": "assistant", "content": get_required_text(instance, "output")}
    return _conversation_of([*parse_alpaca_prompt(instance, roles), answer], instance)


def _pair(question: str, answer: str) -> Parser:
    def parse(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
        for key in (question, answer):
            if not isinstance(instance[key], str | None):
                raise LayoutProblem(f"{key} is {describe_type(instance[key])}, not text.")
        return _conversation_of(
            _turn(get_required_text(instance, question), get_required_text(instance, answer)), instance
        )

    return parse


def _prompt_completion(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    if isinstance(instance["prompt"], list | dict) or isinstance(instance["completion"], list | dict):
        return ParsedRow("conversation", parse_prompt_completion(instance, roles))
    return ParsedRow("text2text", (get_required_text(instance, "prompt"), get_required_text(instance, "completion")))


def _text(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    return ParsedRow("text", get_required_text(instance, "text"))


def _text2text(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    return ParsedRow("text2text", (get_required_text(instance, "input"), get_required_text(instance, "output")))


def _of_kind(kind: str, parse_value: Callable[[Mapping[str, Any], RoleMap], dict[str, Any]]) -> Parser:
    return lambda instance, roles: ParsedRow(kind, parse_value(instance, roles))


_preference = _of_kind("preference", parse_preference)
_message_pair = _of_kind("preference", parse_message_pair)
_openai_pair = _of_kind("preference", parse_openai_pair)
_kto = _of_kind("kto", parse_labeled)
_ranked = _of_kind("ranked", parse_ranked)
_scored = _of_kind("scored", parse_scored)


def _tokens(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    """Parses token ids and labels in the form that transformers' models use. Padding is removed.

    trained_text: text of the tokens with labels, with which the tokenizer is checked.
    """
    ids = instance["input_ids"]
    labels = instance.get("labels", instance["input_ids"])
    padding = instance.get("attention_mask", [1] * len(ids) if isinstance(ids, list) else None)
    for name, values in (("input_ids", ids), ("labels", labels), ("attention_mask", padding)):
        if not isinstance(values, list) or not all(type(value) is int for value in values):
            raise RowProblem(f"{name} is not a list of integers.")
        if len(values) != len(ids):
            raise RowProblem(f"{name} has {len(values)} values, and input_ids has {len(ids)}.")
    for token, label in zip(ids, labels, strict=True):
        if label not in (token, IGNORE_INDEX):
            raise RowProblem(
                f"has label {label} for token {token}.", f"A label must be equal to its token, or {IGNORE_INDEX}."
            )
    kept = [position for position, counts in enumerate(padding) if counts]
    kept_ids, kept_labels = ([values[position] for position in kept] for values in (ids, labels))
    return ParsedRow("tokens", (kept_ids, kept_labels, get_optional_text(instance, "trained_text")))


def _image_text(instance: Mapping[str, Any], roles: RoleMap) -> ParsedRow:
    """Parses images with a caption, which is the answer to a message with the images."""
    if "messages" in instance:
        return _conversation(instance, roles)
    if "conversations" in instance:
        return _sharegpt(instance, roles)
    if "text" not in instance:
        raise LayoutProblem("has no text.")
    return _conversation_of(_turn("", get_required_text(instance, "text")), instance)


FORMATS: dict[str, Format] = {
    "paired_text_to_text": Format(("prompt", "chosen", "rejected"), _preference, "LMFlow: prompt, chosen, rejected"),
    "preference": Format(("chosen", "rejected"), _preference, "chosen and rejected, texts or messages"),
    "preference_messages": Format(
        ("chosen_messages", "rejected_messages"), _message_pair, "LLaMA-Factory: chosen_messages, rejected_messages"
    ),
    "openai_preference": Format(
        ("input", "preferred_output", "non_preferred_output"),
        _openai_pair,
        "OpenAI: input with messages and tools, preferred_output, non_preferred_output",
    ),
    "kto": Format(("label", "completion"), _kto, "prompt, completion and a true or false label"),
    "kto_messages": Format(("label", "messages"), _kto, "messages and a true or false label"),
    "rejected_response": Format(("messages", "rejected_response"), _preference, "ms-swift: pairs with messages"),
    "conversation": Format(("messages",), _conversation, "LMFlow or OpenAI: messages, system, tools"),
    "sharegpt": Format(("conversations",), _sharegpt, "ShareGPT: conversations of from and value"),
    "alpaca": Format(("instruction", "output"), _alpaca, "Alpaca: instruction, input, output, history, system"),
    "prompt_completion": Format(
        ("prompt", "completion"), _prompt_completion, "a text and its continuation, without a template; or messages"
    ),
    "prompt_response": Format(("prompt", "response"), _pair("prompt", "response"), "one question, one answer"),
    "question_answer": Format(("question", "answer"), _pair("question", "answer"), "one question, one answer"),
    "text2text": Format(("input", "output"), _text2text, "LMFlow: a text and its continuation, without a template"),
    "tokens": Format(("input_ids",), _tokens, "token ids of another tool: input_ids, labels, attention_mask"),
    "image_text": Format(("images",), _image_text, "LMFlow: images with a text, or with messages"),
    "text": Format(("text",), _text, "plain text, every token trained"),
    "text_to_textlist": Format(("input", "output"), _ranked, "LMFlow: a text and several continuations, best first"),
    "text_to_scored_textlist": Format(("input", "output"), _scored, "LMFlow: a text and scored continuations"),
}
"""Formats in the order of detection: the most specific keys first. The last two have the keys of `text2text`;
`detect_format` distinguishes them."""

LMFLOW_TYPES = {
    "text_only": "text",
    "text2text": "text2text",
    "conversation": "conversation",
    "paired_conversation": "preference",
    "paired_text_to_text": "paired_text_to_text",
    "text_to_textlist": "text_to_textlist",
    "text_to_scored_textlist": "text_to_scored_textlist",
    "image_text": "image_text",
}
"""`type` of an LMFlow file -> format of its instances."""
