"""Turns the tools, calls and results that Hermes, Glaive and xLAM write as text into OpenAI's structure.

The chat template then renders each of them once, in the syntax that the server's tool parser expects. These datasets
were written by models, so common slips are repaired, and rows beyond repair are skipped instead of stopping the run.
"""

import ast
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any

from pydantic import JsonValue

from raylm.data.problems import DropReason, RowProblem, UnusedRow
from raylm.data.row_json import DECODER
from raylm.data.schema import MESSAGE_LISTS, Message, Tool, parse_if_json, parse_tool_calls, parse_tools

_TOOL_LIST = re.compile(r"<tools>\s*([\[{].*?|null|None)\s*</tools>", re.DOTALL)
_SYNTAX_INSTRUCTIONS = re.compile(
    r"(?<![^.\n])[^.\n]*<tools>\s*</tools>[^.\n]*\.?|Here are the available tools:"
    r"|(Use the following pydantic|For each (\w+ )?function call).*</tool_call>",
    re.DOTALL,
)
"""What Hermes's system prompts say about its tags, which would repeat or contradict the chat template."""
_FUNCTION_START = re.compile(r'\{\s*"name"\s*:')
_TAGGED_CALL = re.compile(
    r"<(?:tool_call|functioncall)>(?:\s|\\n)*([\[{].*?)(?:</tool_call>|</functioncall>|(?=<functioncall>)|\Z)",
    re.DOTALL,
)
_UNTAGGED_CALLS = re.compile(r'\s*\[?\s*\{\s*("name":\s*"[^"]*",\s*"arguments":|"arguments":.*"name":)', re.DOTALL)
_QUOTED_ARGUMENTS = re.compile(r"""(?<="arguments":)\s*'(.*)'(?=\s*\}\Z)""", re.DOTALL)
_RESULT_TAG = re.compile(r"</tool_response>\s*<tool_response>")
_JSON_TYPES = {
    "str": "string",
    "int": "integer",
    "float": "number",
    "bool": "boolean",
    "list": "array",
    "tuple": "array",
    "set": "array",
    "dict": "object",
}


def parse_tool_markup(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a parsed row's value without tool markup in its texts. Tags are only text in a row that has neither tools
    nor results.

    Raises:
        RowProblem: The row is malformed.
    """
    parsed = dict(fields)
    prompt_key = "messages" if "messages" in fields else "prompt"
    messages = fields[prompt_key]
    tools = fields.get("tools", [])
    if len(messages) > 1 and messages[0]["role"] == "system" and "<tools>" in messages[0]["content"]:
        system, listed_tools = _split_hermes_system(messages[0]["content"])
        parsed[prompt_key] = replace_system(messages, system)
        tools = tools or listed_tools
    if tools:
        parsed["tools"] = [_convert_python_types(tool) for tool in tools]
    if tools or any(message["role"] == "tool" for message in messages):
        parsed |= {key: parse_tool_turns(parsed[key]) for key in MESSAGE_LISTS if key in parsed}
    return parsed


def split_glaive_system(text: str) -> tuple[str, list[Tool]]:
    """Returns a system prompt without its label and its functions' JSON schemas, and those functions."""
    text = text.strip().removeprefix("SYSTEM:")
    functions = []
    position = 0
    while match := _FUNCTION_START.search(text, position):
        try:
            function, position = DECODER.raw_decode(text, match.start())
        except (ValueError, RowProblem):
            problem = "has a function in its system prompt that isn't valid JSON."
            raise UnusedRow(DropReason.UNREADABLE, problem) from None
        if function.keys() & {"description", "parameters"}:
            functions.append(function)
            before = text[: match.start()].rstrip().removesuffix(" -")
            text = before + text[position:]
            position = len(before)
    return text.strip(), parse_tools(functions)


def replace_system(messages: Sequence[Message], text: str) -> list[Message]:
    """Returns the messages with new text in the system message that opens them, or without it if the text is empty."""
    if not text:
        return list(messages[1:])
    return [{**messages[0], "content": text}, *messages[1:]]


def parse_tool_turns(messages: Sequence[Message]) -> list[Message]:
    """Returns the messages with written calls as `tool_calls`, and one unwrapped message per result.

    Calls and results are linked by ids, as in a client's request.

    Raises:
        UnusedRow: A call can't be read.
    """
    parsed: list[Message] = []
    unanswered: list[Message] = []
    numbers = count()
    for message in messages:
        if message["role"] == "tool":
            for result in _split_results(message["content"]):
                link: Message = unanswered.pop(0) if unanswered else {}
                parsed.append({**message, **link, "content": result})
            continue
        unanswered = []
        if message["role"] == "assistant" and "tool_calls" not in message:
            message = _parse_call_turn(message)
            for call in message.get("tool_calls", ()):
                call["id"] = f"call{next(numbers):05}"  # Mistral's templates require nine characters
                unanswered.append({"tool_call_id": call["id"], "name": call["function"]["name"]})
        parsed.append(message)
    return parsed


def _split_hermes_system(text: str) -> tuple[str, list[Tool]]:
    """Returns a system prompt without its <tools> list and syntax instructions, and the listed tools."""
    listing = _TOOL_LIST.search(text)
    if listing is None:
        return text, []
    tools = _load_literal(listing[1])
    if isinstance(tools, dict):
        tools = [tools]
    elif isinstance(tools, str):  # one per line
        tools = [_load_literal(line) for line in listing[1].splitlines()]
        if not all(isinstance(tool, dict) for tool in tools):
            return text, []
    parts = [_SYNTAX_INSTRUCTIONS.sub("", part).strip() for part in (text[: listing.start()], text[listing.end() :])]
    return "\n".join(filter(None, parts)), parse_tools(tools)


def _convert_python_types(tool: Tool) -> Tool:
    """Rewrites xLAM's parameters, such as {"city": {"type": "str, optional"}}, as the JSON Schema that clients send."""
    if not isinstance(tool, dict) or not isinstance(tool.get("function"), dict):
        return tool
    parameters = tool["function"].get("parameters")
    if not parameters or not isinstance(parameters, dict) or not all(map(_has_python_type, parameters.values())):
        return tool
    properties = {name: {**spec, **_convert_type(spec["type"])} for name, spec in parameters.items()}
    required = [
        name
        for name, spec in parameters.items()
        if "default" not in spec and not re.search("optional|default", spec["type"], re.IGNORECASE)
    ]
    schema = {"type": "object", "properties": properties, "required": required}
    return {**tool, "function": {**tool["function"], "parameters": schema}}


def _has_python_type(spec: JsonValue) -> bool:
    return isinstance(spec, dict) and isinstance(spec.get("type"), str) and spec["type"] not in _JSON_TYPES.values()


def _convert_type(annotation: str) -> dict[str, JsonValue]:
    """Returns the schema for an annotation such as `List[int], optional`. Types that JSON lacks are passed as text."""
    outer, _, inner = annotation.lower().partition("[")
    name = re.split(r"\W", outer)[0]
    if name in ("optional", "union"):
        return _convert_type(inner.replace("int, float", "float"))
    kind = _JSON_TYPES.get(name, "string")
    if kind == "array" and outer == name and inner:
        return {"type": kind, "items": _convert_type(inner)}
    return {"type": kind}


def _split_results(content: str) -> list[str]:
    text = content.strip()
    if not text.startswith("<tool_response>"):
        return [content]
    results = _RESULT_TAG.split(text.removeprefix("<tool_response>").removesuffix("</tool_response>"))
    return [result.strip() for result in results]


def _parse_call_turn(message: Message) -> Message:
    thinking, end, answer = message["content"].rpartition("</think>")  # a call that's only considered isn't made
    parts = ["", answer] if _UNTAGGED_CALLS.match(answer) else _TAGGED_CALL.split(answer)
    if len(parts) == 1:
        return message
    try:
        calls = parse_tool_calls([call for text in parts[1::2] for call in _load_calls(text)], "an assistant turn")
    except RowProblem:
        problem = f"has a tool call that can't be read: {answer.strip()[:120]!r}."
        raise UnusedRow(DropReason.UNREADABLE, problem) from None
    prose = "".join(text for text in parts[::2] if text.strip() != r"\n")
    return {**message, "content": (thinking + end + prose).strip(), "tool_calls": calls}


def _load_calls(text: str) -> list[JsonValue]:
    text = text.strip().removesuffix(r"\n")  # Hermes's extraction rows spell out their line breaks
    text = _QUOTED_ARGUMENTS.sub(lambda match: match[1].replace(r"\'", "'"), text)  # Glaive
    call = _load_literal(text)
    if isinstance(call, dict) and "function" not in call:
        arguments = call.get("arguments") or call.get("parameters")
        if "name" not in call and isinstance(arguments, dict):  # the extraction rows also misplace a brace
            call["name"] = arguments.pop("name", None)
        if call.keys() <= {"name", "arguments", "parameters"}:
            call["arguments"] = arguments or {}
    return call if isinstance(call, list) else [call]


def _load_literal(text: str) -> JsonValue:
    """Parses JSON or a Python literal. Other text is returned unchanged."""
    value = parse_if_json(text)
    if isinstance(value, str):
        with suppress(ValueError, SyntaxError, TypeError, MemoryError):
            value = parse_if_json(json.dumps(ast.literal_eval(text)))  # sets and `...` aren't JSON
    return value
