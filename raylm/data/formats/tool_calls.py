"""A reply's tool calls, and whether a call fits the tools that were offered."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal

from raylm.data.problems import RowProblem
from raylm.data.row_json import dump_json
from raylm.data.schema import Message, Tool, parse_tool_calls
from raylm.utils.formatting import shorten_text

if TYPE_CHECKING:
    from jsonschema.protocols import Validator

ToolCall = dict[str, Any]
"""A call as `parse_tool_calls` returns it: in OpenAI's format, but with the arguments as an object."""
_MAX_PROBLEM_CHARS = 200
_CALL_MARKUP = re.compile(
    r"<[/|\uff5c]?tool[_\u2581]calls?(?:[_\u2581][\w\u2581]+)?[|\uff5c]?>|\[TOOL_CALLS]|<\|(?:python_tag|action_start)\|>"
    r'|<function=|\A\s*\[?\s*\{\s*"name"\s*:\s*"[^"]*"\s*,\s*"(?:arguments|parameters)"'
)
"""How the formats in engines/tool_parsers.py begin a call."""


@dataclass(frozen=True, slots=True)
class ParsedCalls:
    """What a reply says and calls, where tools were offered.

    Attributes:
        content: The answer without its calls.
        is_broken: Whether it also has a call that doesn't parse.
    """

    content: str
    tool_calls: Sequence[ToolCall] = ()
    is_broken: bool = False


@dataclass(frozen=True, slots=True)
class Misfit:
    """Why a call doesn't fit. `problem` is a sentence without a period, which names the tool."""

    kind: Literal["unknown tool", "schema"]
    problem: str


def has_call_markup(text: str) -> bool:
    """Returns whether a text has the start of a call. In what a parser has left over, that's a broken call."""
    return bool(_CALL_MARKUP.search(text))


def collect_calls(content: str, found: Iterable[Mapping[str, Any]], *, is_broken: bool) -> ParsedCalls:
    """Returns a reply from what a parser or server found. A call whose arguments aren't a JSON object is broken."""
    calls = []
    for call in found:
        try:
            calls += parse_tool_calls([dict(call)], "a reply")
        except RowProblem:
            is_broken = True
    return ParsedCalls(content.strip() if calls else content, calls, is_broken)


def number_calls(calls: Iterable[ToolCall], history: Iterable[Message] = ()) -> list[ToolCall]:
    """Returns calls with IDs that depend only on how many came before them in the conversation."""
    start = sum(len(message.get("tool_calls") or ()) for message in history)
    return [  # Mistral's templates require nine characters
        {"id": f"call{number:05}", "type": "function", "function": call["function"]}
        for number, call in enumerate(calls, start)
    ]


def format_calls(calls: Iterable[ToolCall], history: Iterable[Message] = ()) -> list[dict[str, Any]]:
    """Like `number_calls`, but in OpenAI's format, with the arguments as JSON text."""
    return [
        {**call, "function": {**call["function"], "arguments": dump_json(call["function"]["arguments"])}}
        for call in number_calls(calls, history)
    ]


def build_call_fields(calls: ParsedCalls | None, history: Iterable[Message]) -> dict[str, Any]:
    """Returns the `raylm generate` output fields for a completion's calls (docs/generate.md)."""
    if calls is None:
        return {}
    fields: dict[str, Any] = {"tool_calls": format_calls(calls.tool_calls, history)}
    if calls.tool_calls:
        fields["text_without_calls"] = calls.content
    if calls.is_broken:
        fields["has_broken_call"] = True
    return fields


def get_call_turn(line: Mapping[str, Any]) -> Message | None:
    """Returns the turn in a `build_call_fields` result, without thinking, or None if it has no calls.

    Raises:
        RowProblem: A call is malformed.
    """
    if not line.get("tool_calls") or "text_without_calls" not in line:
        return None
    calls = parse_tool_calls(line["tool_calls"], "its completion")
    return {"role": "assistant", "content": line["text_without_calls"] or "", "tool_calls": calls}


def find_misfit(call: ToolCall, tools: Sequence[Tool]) -> Misfit | None:
    """Returns why a call doesn't fit the offered tools, or None.

    Unlike in plain JSON Schema, an argument that isn't listed is a misfit, unless the schema says otherwise. What can't
    be checked passes: tools that are described in text, and parameters that aren't a valid schema.
    """
    name = call["function"]["name"]
    functions = [tool.get("function") if isinstance(tool, dict) else None for tool in tools]
    named = [function for function in functions if isinstance(function, dict) and function.get("name") == name]
    if not named:
        are_known = all(isinstance(function, dict) for function in functions)
        return Misfit("unknown tool", f"calls {name}, which isn't among its tools") if are_known else None
    problems = [_check_arguments(call["function"]["arguments"], function.get("parameters")) for function in named]
    return Misfit("schema", f"its call to {name} doesn't fit the schema: {problems[0]}") if all(problems) else None


def _check_arguments(arguments: object, schema: object) -> str:
    from jsonschema.exceptions import best_match
    from referencing.exceptions import Unresolvable

    validator = _build_validator(json.dumps(schema))
    try:
        error = validator and best_match(validator.iter_errors(json.loads(dump_json(arguments))))
    except (Unresolvable, RecursionError):
        return ""
    if not error:
        return ""
    path = ".".join(map(str, error.absolute_path))
    return shorten_text(f"{path}: {error.message}" if path else error.message, _MAX_PROBLEM_CHARS)


@lru_cache(maxsize=1024)
def _build_validator(schema_json: str) -> "Validator | None":
    from jsonschema import Draft202012Validator, SchemaError
    from referencing import Registry

    schema = json.loads(schema_json)
    try:
        Draft202012Validator.check_schema(schema)
    except (SchemaError, RecursionError):
        return None
    if isinstance(schema, dict) and "properties" in schema:
        schema.setdefault("unevaluatedProperties", False)
    return Draft202012Validator(schema, registry=Registry())  # the default one would download a `$ref`
