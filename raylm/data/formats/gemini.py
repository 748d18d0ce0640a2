"""Parses conversations that were written for Gemini, by rewriting their `parts` as OpenAI's messages.

Google's APIs accept each key in camel case and in snake case, and a single object in place of a list.
"""

from collections.abc import Mapping
from typing import Any

from pydantic import JsonValue
from pydantic.alias_generators import to_camel

from raylm.data.formats.content import parse_container
from raylm.data.problems import RowProblem
from raylm.data.schema import Conversation, WrongType, build_conversation, check_text, format_as_text, parse_messages

_SCHEMA_TYPES = ("OBJECT", "ARRAY", "STRING", "NUMBER", "INTEGER", "BOOLEAN", "NULL")


def has_parts(turns: JsonValue) -> bool:
    """Returns whether a value is a list of Gemini's turns."""
    turns = parse_container(turns)
    first = turns[0] if isinstance(turns, list) and turns else None
    return isinstance(first, dict) and "parts" in first and first.get("content") is None


def parse_gemini(key: str, instance: Mapping[str, Any], role_map: Mapping[str, str]) -> Conversation:
    """Parses a row whose `key` holds Gemini's turns, with its system instruction and function declarations.

    Raises:
        RowProblem: The row is malformed, or has a part that raylm can't train on, such as audio.
    """
    turns = _as_list(parse_container(instance[key]))
    if not turns:
        raise RowProblem(f"has no {key}.")
    messages = [message for number, turn in enumerate(turns) for message in _convert_turn(f"message {number}", turn)]
    if system := parse_container(instance.get("systemInstruction") or instance.get("system_instruction")):
        parts = system.get("parts") if isinstance(system, dict) else system
        opening = _convert_turn("the system instruction", {"role": "system", "parts": parts})
        messages = [message for message in opening if any(part.get("text") for part in message["content"])] + messages
    settings = {name: instance.get(name) for name in ("system", "chat_template_kwargs")}
    tools = [tool for group in _as_list(parse_container(instance.get("tools") or None)) for tool in _list_tools(group)]
    return build_conversation(parse_messages(messages, {"model": "assistant", **role_map}), settings | {"tools": tools})


def _convert_turn(where: str, turn: JsonValue) -> list[dict[str, Any]]:
    """Returns a message for each function result in a turn, followed by one for its other parts."""
    if not isinstance(turn, dict):
        raise WrongType(where, turn, "an object with role and parts")
    results = []
    content = []
    for part in _as_list(turn.get("parts")):
        fields = _read_fields(where, {"text": part} if isinstance(part, str) else part)
        if "functionResponse" in fields:
            result = _read_fields(where, fields["functionResponse"])
            text = format_as_text(result.get("response", ""))
            results.append({"role": "tool", "name": result.get("name"), "content": text})
        else:
            content.append(_convert_part(where, fields))
    if not content and not results:
        raise RowProblem(f"{where} has no parts.")
    return [*results, {"role": turn.get("role") or "user", "content": content}] if content else results


def _convert_part(where: str, fields: Mapping[str, Any]) -> dict[str, Any]:
    if "functionCall" in fields:
        call = _read_fields(where, fields["functionCall"])
        return {"type": "tool_call", "tool_call": {"name": call.get("name"), "arguments": call.get("args", {})}}
    if media := fields.get("fileData") or fields.get("inlineData"):
        file = _read_fields(where, media)
        mime_type = check_text(file.get("mimeType"), f"{where}: a file's mimeType")
        if not mime_type.startswith("image/"):
            raise RowProblem(f"{where} has a file of type {mime_type}, but only images are supported.")
        return {"type": "image", "image": file.get("fileUri") or f"data:{mime_type};base64,{file.get('data')}"}
    if "text" not in fields:
        kind = ", ".join(fields) or "nothing"
        raise RowProblem(f"{where} has a part with {kind}, not text, an image, a function call or its response.")
    return {"type": "reasoning" if fields.get("thought") else "text", "text": fields["text"]}


def _list_tools(group: JsonValue) -> list[JsonValue]:
    declarations = _read_fields("tools", group).get("functionDeclarations")
    if declarations is None:
        raise RowProblem("has a tool without functionDeclarations.", "Remove Gemini's built-in tools.")
    return [_lower_types(declaration) for declaration in _as_list(declarations)]


def _lower_types(schema: JsonValue) -> JsonValue:
    """Spells types as JSON Schema does, since that's what a served model gets from its clients."""
    if isinstance(schema, list):
        return [_lower_types(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    lowered = {key: _lower_types(value) for key, value in schema.items()}
    return lowered | {"type": str(schema["type"]).lower()} if schema.get("type") in _SCHEMA_TYPES else lowered


def _read_fields(where: str, value: JsonValue) -> dict[str, Any]:
    """Returns an object's fields in camel case, without the nulls that Google's SDK writes for unset ones."""
    if not isinstance(value, dict):
        raise WrongType(f"{where}: a part", value, "an object")
    return {to_camel(key) if "_" in key else key: inner for key, inner in value.items() if inner is not None}


def _as_list(value: JsonValue) -> list[JsonValue]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]
