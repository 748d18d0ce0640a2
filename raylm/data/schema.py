"""Types and validation for conversations: their messages, content parts, tools and calls."""

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

from pydantic import JsonValue

from raylm.data.problems import RowProblem
from raylm.data.row_json import (
    DECODER,
    MissingText,
    PythonText,
    UnusableText,
    dump_json,
    load_json,
    load_strictly,
)

IGNORE_INDEX = -100
"""The label for positions that the loss ignores, as in PyTorch."""

ROLES = ("system", "user", "assistant", "tool")
ROLE_ALIASES = {
    "human": "user",
    "gpt": "assistant",
    "developer": "system",
    "observation": "tool",
    "tool_response": "tool",
    "function_call": "tool_call",
}
"""Role names used by other tools' datasets. `tool_call` is a separate turn in which the assistant calls a tool.
`function` is a tool result if it has a name, and otherwise a call."""

_TEXT_KEYS = ("role", "content", "from", "value", "name", "reasoning", "reasoning_content", "thinking")
IMAGE_MARK = "\ufdd0"
"""Marks an image's position in a message. Unicode reserves this character for internal use."""
_LOSS_KEYS = ("train", "loss", "weight", "loss_weight")
"""Keys that remove the loss of a message: in raylm, AgentInstruct, OpenAI's format and LLaMA-Factory."""
MESSAGE_KEYS = frozenset((*_TEXT_KEYS, *_LOSS_KEYS, "tool_calls", "function_call", "tool_call_id", "corrects_row"))
"""Supported message keys. Any others are counted and ignored."""
_BASIC_KEYS = frozenset(("role", "content", "from", "value"))
"""The keys for a message's role and text, in OpenAI's style and in ShareGPT's."""
MESSAGE_LISTS = ("messages", "prompt", "completion", "chosen", "rejected")
"""The keys that hold message lists in a parsed row's value."""
_LIKELY_ROLES = {
    "tool": "result|respons|output|observ|python|environment",
    "tool_call": "call",
    "system": "sys|instruct|context",
    "user": "user|human|customer|client|prompter|question|patient|student",
}
"""Role -> pattern of the unknown role names that probably mean it."""

IMAGE_PART_KEYS = ("image", "image_url", "path", "url", "value")
"""Keys that can hold a content part's image."""
MAX_MESSAGES = 10_000
_PART_TYPES = ("text", "image", "image_url", "reasoning", "thinking", "tool_call")
_PLAIN_ROLES = {*ROLES, *(alias for alias, role in ROLE_ALIASES.items() if role in ROLES)}


Tool = dict[str, Any] | str
"""A tool definition: a JSON schema in OpenAI's format, or plain text."""
MARKUP = re.compile(
    r"\A\s*<s>|</s>\s*\Z|\[/?INST\]|<(start|end)_of_turn>|<\uff5c[\w\u2581]+\uff5c>"
    r"|<\|(im_start|im_end|start_header_id|eot_id|user|assistant|end|endoftext|end_of_text)\|>"
)
"""Control tokens of common models. `<s>` is also an HTML tag, so it counts only at the beginning of a text."""


class Message(TypedDict, total=False):
    """A chat message.

    Attributes:
        role: One of ROLES.
        tool_calls: In OpenAI's format, with the arguments as an object.
        train: False removes the loss.
        corrects_row: Names the evaluated row on which a model got this answer wrong. The model never sees it.
        images: Reference of the image at each IMAGE_MARK; None for the next image of the row.
    """

    role: str
    content: str
    tool_calls: list[dict[str, Any]]
    reasoning: str
    name: str
    tool_call_id: str
    train: bool
    corrects_row: str
    images: list[str | None]


class Conversation(TypedDict, total=False):
    """A validated conversation. The system prompt, if any, is the first message."""

    messages: list[Message]
    tools: list[Tool]
    chat_template_kwargs: dict[str, Any]


class WrongType(RowProblem):
    """A value that doesn't have the expected type, such as `text`."""

    def __init__(self, key: str, value: object, expected: str, remedy: str = "") -> None:
        remedy = remedy or _suggest_conversion(value)
        super().__init__(f"{key} is {describe_type(value)}, not {expected}.", remedy)
        self.args = (key, value, expected, remedy)  # for pickling
        self.key = key
        self.value = value
        self.expected = expected


def _suggest_conversion(value: object) -> str:
    return "Set python_literals=json to read Python's lists." if isinstance(value, PythonText) else ""


def strip_markup_ends(text: str) -> str:
    """Strips common models' control tokens from the end of a text, for when there's no tokenizer to ask."""
    return re.sub(rf"(\s*({MARKUP.pattern}))+\s*\Z", "", text)


def starts_with_markup(text: str) -> bool:
    """Returns whether a common chat template seems to have been applied to a text."""
    return bool(MARKUP.match(text.removeprefix("<|begin_of_text|>").removeprefix("<bos>")))


def parse_conversation(instance: Mapping[str, Any], role_map: Mapping[str, str]) -> Conversation:
    """Validates `{"messages": […], "system"?: str, "tools"?: […]}`.

    Other keys, such as `conversation_id`, are ignored, as in LMFlow.

    Raises:
        RowProblem: The row is malformed.
    """
    return build_conversation(parse_messages(get_messages("messages", instance), role_map), instance)


def build_conversation(messages: list[Message], instance: Mapping[str, Any]) -> Conversation:
    """Combines messages with their row's system prompt, tools and template variables.

    Raises:
        RowProblem: One of these fields is malformed, or a system message is out of place or conflicts with `system`.
    """
    conversation: Conversation = {"messages": messages}
    if system := get_optional_text(instance, "system"):
        if not messages or messages[0]["role"] != "system":
            conversation["messages"] = [{"role": "system", "content": system}, *messages]
        elif messages[0]["content"] != system:
            raise RowProblem("has a system prompt and a system message.", "Merge them into the system message.")
    if tools := parse_tools(instance.get("tools")) or parse_tools(instance.get("functions"), "functions"):
        conversation["tools"] = tools
    if options := parse_if_json(instance.get("chat_template_kwargs")):
        if not isinstance(options, dict):
            raise WrongType("chat_template_kwargs", options, "an object")
        conversation["chat_template_kwargs"] = {name: value for name, value in options.items() if value is not None}
    for message in conversation["messages"][1:]:
        if message["role"] == "system":
            raise RowProblem("has a system message after the first message.")
    return conversation


def get_messages(key: str, instance: Mapping[str, Any]) -> list[Any]:
    """Returns the messages under `key`, or raises RowProblem if the value isn't a non-empty list."""
    raw = instance.get(key)
    if isinstance(raw, list) and raw:
        return raw
    if isinstance(raw, UnusableText):
        raise RowProblem(raw.problem)
    if isinstance(raw, str) and raw:
        raise RowProblem(f"{key} is text, not a list.", "A list may be stored as text, but only as JSON.")
    if not raw:
        raise RowProblem(f"has no {key}.")
    raise WrongType(key, raw, "a list")


def parse_messages(raw: list[Any], role_map: Mapping[str, str]) -> list[Message]:
    """Parses OpenAI-style (`role`, `content`) or ShareGPT-style (`from`, `value`) messages.

    Some datasets have a turn for each of several parallel tool calls. They become one assistant turn, because the model
    would otherwise learn to end its turn after the first call.

    Raises:
        RowProblem: A message is malformed.
    """
    if len(raw) > MAX_MESSAGES:
        raise RowProblem(f"has {len(raw):,} messages, more than {MAX_MESSAGES:,}.", "Split it into several rows.")
    messages: list[Message] = []
    for position, message in enumerate(raw):
        parsed = _parse_message(f"message {position}", message, role_map)
        if parsed.get("tool_calls") and messages and _continues_turn(messages[-1], parsed, message):
            messages[-1]["tool_calls"] = [*messages[-1].get("tool_calls", ()), *parsed["tool_calls"]]
        else:
            messages.append(parsed)
    return messages


def _continues_turn(previous: Message, parsed: Message, raw: Mapping[str, Any]) -> bool:
    is_call_turn = raw.get("role", raw.get("from")) not in _PLAIN_ROLES and not parsed["content"]
    return is_call_turn and previous["role"] == "assistant" and previous.get("train") == parsed.get("train")


def parse_tools(raw: JsonValue, key: str = "tools") -> list[Tool]:
    """Parses tool descriptions, and returns them as servers pass them to templates. Some datasets have only the inner
    object with the name. Descriptions that are not JSON objects stay text.

    Raises:
        RowProblem: The descriptions are malformed.
    """
    if raw in (None, "", "null") or isinstance(raw, MissingText):
        return []
    if isinstance(raw, str):  # ShareGPT stores the list as JSON text
        try:
            raw = DECODER.decode(raw)
        except ValueError:
            raise RowProblem(f"{key} is text, but not valid JSON.", _suggest_conversion(raw)) from None
    if not isinstance(raw, list):
        raise WrongType(key, raw, "a list")
    tools: list[Tool] = []
    for position, tool in enumerate(json.loads(json.dumps(raw))):  # servers respell their numbers
        if not isinstance(tool, dict | str):
            raise RowProblem(f"tool {position} is {describe_type(tool)}, not an object.")
        _check_texts(tool, f"tool {position}")
        if isinstance(tool, dict) and "name" in tool and "function" not in tool:
            tools.append({"type": "function", "function": tool})
        elif tool:  # [""] is a placeholder for no tools
            tools.append(tool)
    return tools


def guess_role(name: str) -> str:
    """Returns the role that an unknown role name probably means."""
    return next((role for role, pattern in _LIKELY_ROLES.items() if re.search(pattern, name.lower())), "assistant")


def get_required_text(instance: Mapping[str, Any], key: str) -> str:
    """Returns the text under `key`, or raises RowProblem if it's missing or isn't valid text."""
    if key not in instance:
        raise RowProblem(f"has no {key}.")
    return check_text(instance[key], key)


def get_optional_text(instance: Mapping[str, Any], key: str) -> str:
    """Returns the text under `key`, or "" if it's missing or null. Any other non-text value raises RowProblem."""
    value = instance.get(key)
    return "" if value is None or (isinstance(value, str) and not value) else check_text(value, key)


def format_as_text(value: JsonValue) -> str:
    """Returns text unchanged, and any other value as JSON. Raises RowProblem for an UnusableText."""
    if isinstance(value, UnusableText):
        raise RowProblem(value.problem)
    return value if isinstance(value, str) else dump_json(value)


def check_text(value: JsonValue, where: str) -> str:
    """Returns the value unchanged, or raises RowProblem if it isn't a valid Unicode string."""
    if not isinstance(value, str):
        raise WrongType(where, value, "text")
    try:
        format_as_text(value).encode()
    except UnicodeEncodeError:  # JSON can contain half of a surrogate pair
        raise RowProblem(f"{where} contains half of a surrogate pair, which is not valid text.") from None
    return value


def _check_texts(value: JsonValue, where: str) -> None:
    """Raises RowProblem if a JSON value contains invalid text."""
    check_text(json.dumps(value, ensure_ascii=False), where)


def describe_type(value: object) -> str:
    """Returns the name of a JSON type, for messages."""
    names = {dict: "an object", list: "a list", str: "text", bool: "a boolean", int: "a number", float: "a number"}
    if value is None:
        return "null"
    return next((name for kind, name in names.items() if isinstance(value, kind)), type(value).__name__)


def _parse_message(where: str, message: JsonValue, role_map: Mapping[str, str]) -> Message:
    if not isinstance(message, dict):
        raise WrongType(where, message, "an object with role and content")
    role_name = message.get("role", message.get("from"))
    content = message.get("content", message.get("value"))
    if not isinstance(role_name, str):
        raise RowProblem(f"{where} has no role.")
    role = role_map.get(role_name, role_name)
    role = ROLE_ALIASES.get(role, role)
    calls = message.get("tool_calls")
    if not calls and message.get("function_call"):  # OpenAI's old key for a single call
        calls = [message["function_call"]]
    if role == "function":  # OpenAI's old role for results, which have a name
        role = "tool" if "name" in message and "role" in message else "tool_call"
    if role == "tool_call":
        role = "assistant"
        if calls_in_content := _parse_calls_in_content(content):
            content = ""
            calls = calls_in_content
    if role not in ROLES:
        setting = shlex.quote(f"role_map={{{role_name}: {guess_role(role_name)}}}")
        raise RowProblem(f"role {role_name!r} is not one of {', '.join(ROLES)}.", f"Rename it, or set {setting}.")
    if calls and content is None:
        content = ""
    if isinstance(content, str) and not calls and _BASIC_KEYS.issuperset(message):  # nothing else to parse
        return {"role": role, "content": check_text(content, f"{where} ({role})")}
    if role == "assistant" and _is_json_content(content):
        content = format_as_text(content)
    parts = _parse_content(content, f"{where} ({role})")
    result: Message = {"role": role, "content": parts.text}
    if parts.images:
        result["images"] = parts.images
    if calls or parts.calls:
        if role != "assistant":
            raise RowProblem(f"{where} has tool_calls, but its role is {role}.")
        result["tool_calls"] = parse_tool_calls(calls or [], where) + parse_tool_calls(parts.calls, where)
    reasoning = message.get("reasoning") or message.get("reasoning_content") or message.get("thinking")
    if reasoning and parts.reasoning and reasoning != parts.reasoning:
        raise RowProblem(f"{where} has reasoning in both a key and a content part.", "Merge them into one.")
    reasoning = reasoning or parts.reasoning
    if reasoning:
        result["reasoning"] = check_text(reasoning, f"{where}: reasoning")
    for key in ("name", "tool_call_id", "corrects_row"):
        if isinstance(message.get(key), str):
            result[key] = check_text(message[key], f"{where}: {key}")
    if not _is_trained(message, where):
        result["train"] = False
    return result


def _is_json_content(content: JsonValue) -> bool:
    """Returns whether a message's content is a number or an object. Lists are always content parts."""
    if isinstance(content, dict):
        return content.get("type") not in _PART_TYPES and "parts" not in content
    return isinstance(content, int | float)


def parse_if_json(value: JsonValue) -> JsonValue:
    """Parses a JSON text. Other text and other values are returned unchanged.

    CSV files, and many Parquet files, store lists and objects as JSON text.
    """
    if not isinstance(value, str) or isinstance(value, UnusableText):
        return value
    try:
        return load_json(value)
    except (ValueError, RowProblem, RecursionError):
        return value


def _parse_calls_in_content(content: JsonValue) -> list[JsonValue] | None:
    """Returns the calls in the content of a `tool_call` turn, or None if the content is other text."""
    value = parse_if_json(content)
    calls: list[JsonValue] = value if isinstance(value, list) else [value]
    are_calls = all(isinstance(call, dict) and set(call) == {"name", "arguments"} for call in calls)
    return calls if calls and are_calls else None


def _is_trained(message: Mapping[str, Any], where: str) -> bool:
    """Whether a message is trained on."""
    values = {key: message[key] for key in _LOSS_KEYS if message.get(key) is not None}
    for key, value in values.items():
        if value not in (0, 1):
            raise RowProblem(f"{where}: {key} is {value!r}, not true, false, 0 or 1.")
    return all(values.values())


@dataclass(slots=True)
class _MessageContent:
    """A message's parsed content, with images as in `Message` and tool calls that haven't been validated yet."""

    text: str = ""
    reasoning: str = ""
    images: list[str | None] = field(default_factory=list)
    calls: list[JsonValue] = field(default_factory=list)


def _parse_content(value: JsonValue, where: str) -> _MessageContent:
    """Parses a text, or a list of content parts. LLaMA-Factory has the key `value` in parts of all types."""
    if isinstance(value, str):
        return _MessageContent(check_text(value, where))
    if value is None:
        raise RowProblem(f"{where} has no content.")
    if not isinstance(value, list):
        raise RowProblem(f"{where} has {describe_type(value)} as content.")
    content = _MessageContent()
    for part in value:
        kind = part.get("type") if isinstance(part, dict) else describe_type(part)
        if not isinstance(part, dict) or not isinstance(kind, str) or kind not in _PART_TYPES:
            raise RowProblem(f"{where} has a content part of type {kind!r}; supported types: {', '.join(_PART_TYPES)}.")
        payload = next((part[key] for key in (kind, "text", "value") if part.get(key) is not None), None)
        if kind == "text":
            content.text += check_text(payload, f"{where}: a part's text")
        elif kind in ("reasoning", "thinking"):
            content.reasoning += check_text(payload, f"{where}: a part's reasoning")
        elif kind == "tool_call":
            content.calls.append(part if payload is None else payload)
        else:
            content.text += IMAGE_MARK
            content.images.append(_get_image_reference(part))
    return content


def _get_image_reference(part: Mapping[str, Any]) -> str | None:
    """Returns the reference in a content part: OpenAI's `image_url`, or `image`, `path`, `url` or `value`. None if it
    has none."""
    return next((parse_image_reference(part[key]) for key in IMAGE_PART_KEYS if part.get(key)), None)


def parse_image_reference(value: JsonValue) -> str:
    """Returns an image's path or URL.

    Args:
        value: A string, or an object that holds one, such as a cell in a Parquet image column.

    Raises:
        RowProblem: The value holds no usable reference.
    """
    if isinstance(value, dict):
        value = value.get("bytes") or value.get("path") or value.get("url")
    if not isinstance(value, str) or not value:
        raise RowProblem("has an image that is neither a path nor a URL.")
    return check_text(value, "an image")


def parse_tool_calls(raw: JsonValue, where: str) -> list[dict[str, Any]]:
    """Returns tool calls in OpenAI's format, with their arguments as objects.

    Raises:
        RowProblem: `raw` isn't a list, or a call has no function name, non-object arguments or invalid Unicode.
    """
    raw = parse_if_json(raw)
    if not isinstance(raw, list):
        raise RowProblem(f"{where}: tool_calls is {describe_type(raw)}, not a list.")
    calls: list[dict[str, Any]] = []
    for call in map(parse_if_json, raw):
        if not isinstance(call, dict):
            raise RowProblem(f"{where}: a tool call has no function name.")
        function = parse_if_json(call.get("function", call))
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise RowProblem(f"{where}: a tool call has no function name.")
        arguments = function.get("arguments")
        if isinstance(arguments, str):
            try:
                arguments = load_strictly(arguments)
            except ValueError:
                raise RowProblem(
                    f"{where}: the arguments of {function['name']} are text, but not valid JSON: {arguments[:40]!r}."
                ) from None
        if not isinstance(arguments, dict):
            raise RowProblem(
                f"{where}: the arguments of {function['name']} are {describe_type(arguments)}, not an object."
            )
        parsed: dict[str, Any] = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
        if isinstance(call.get("id"), str):
            parsed["id"] = call["id"]
        _check_texts([function["name"], arguments, call.get("id")], f"{where}: a tool call")
        calls.append(parsed)
    return calls
