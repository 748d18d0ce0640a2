"""The traits of a chat: digests of its system prompt, its tools and the variables of its chat template.

Training rows (data/tokenization/input_counts.py) and requests (serving/drift/) get their digests here. A chat that
omits something has the template's default for it. Defaults are found by rendering, so they work for unknown templates.
"""

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial

import msgspec
from pydantic import JsonValue

from raylm.data.schema import Message, RowProblem, Tool
from raylm.data.templates.jinja import JinjaRenderer, list_variables
from raylm.models.export.input_profile import ABSENT, OFF, ON

THINKING_VARIABLES = ("enable_thinking", "thinking")
"""Variables with which chat templates turn thinking on and off."""
_MARK = "Vx0p5xV"
_QUESTION: Message = {"role": "user", "content": "Qq"}
_ANSWER: Message = {"role": "assistant", "content": "Aa", "reasoning": "Rr"}
_DATE = {"strftime_now": "2000-01-01"}
_LITERAL = r"""("(?:[^"\\]|\\.)*"|'[^'\\]*'|true|false|-?\d[\d.e+-]*\b)"""
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


@dataclass(frozen=True, slots=True)
class TemplateDefaults:
    """What a chat template uses if a chat does not set it, as digests.

    variables: has each variable that changes a prompt, with ABSENT if no value equals its default.
    shows_tools: whether the template uses tools at all.
    idle_variables: those of THINKING_VARIABLES that do not change a conversation whose last turn has no thinking.
    """

    system: str
    variables: Mapping[str, str]
    shows_tools: bool
    idle_variables: tuple[str, ...] = ()

    def digest_variables(self, values: Mapping[str, JsonValue]) -> dict[str, str]:
        """Returns the digest of each variable of the template, for a chat that sets these values."""
        return {
            name: digest_value(values[name]) if name in values else default for name, default in self.variables.items()
        }


@dataclass(frozen=True, slots=True)
class ChatTraits:
    """The traits of a training row.

    system: ABSENT, or the digest of the system prompt, also if the template has written it.
    tools: None if the template does not show tools.
    variables: omits those that make no difference to this row.
    """

    system: str
    is_default_system: bool
    tools: str | None
    variables: Mapping[str, str]


def digest_text(text: str) -> str:
    """Returns the digest of a system prompt. White space at its ends does not count."""
    text = text.strip()
    return _digest(text.encode(errors="surrogatepass")) if text else ABSENT


def digest_tools(tools: Sequence[Tool] | None) -> str:
    """Returns a digest of the names, descriptions and parameters of tools, in any order of tools and keys.

    Raises UnicodeEncodeError if they contain half of a surrogate pair.
    """
    if not tools:
        return ABSENT
    return _digest(b"".join(sorted(_encode_sorted(_select_description(tool)) for tool in tools)))


def digest_value(value: JsonValue) -> str:
    """Returns the digest of the value of a template variable."""
    if isinstance(value, bool):
        return ON if value else OFF
    return ABSENT if value is None else _digest(json.dumps(value, sort_keys=True).encode())


@lru_cache(maxsize=16)
def find_defaults(source: str) -> TemplateDefaults:
    """Returns the defaults of a chat template. Raises ModelError if the source is not valid Jinja."""
    renderer = JinjaRenderer(lambda _: source, {"bos_token": "", "eos_token": ""}, "the chat template")

    def render(messages: Sequence[Message], values: Mapping[str, JsonValue]) -> str | None:
        try:
            return renderer(messages, None, {**_DATE, **values}, add_generation_prompt=messages[-1]["role"] == "user")
        except RowProblem:
            return None

    system = _find_default_system(partial(render, values={}))
    render_chat = partial(render, [_QUESTION, _ANSWER, _QUESTION])
    prompt = render_chat({})
    variables = {}
    for name in sorted(name for name in list_variables(source) if not name.endswith("_token")):
        candidates = [*_list_assigned_values(name, source), False, True, _MARK]
        neutral = [value for value in candidates if render_chat({name: value}) == prompt]
        if len(neutral) < len(candidates):
            variables[name] = digest_value(next((value for value in neutral if value != _MARK), None))
    render_row = partial(render, [_QUESTION, {"role": "assistant", "content": "Aa"}])
    idle = tuple(name for name in THINKING_VARIABLES if render_row({name: True}) == render_row({name: False}))
    return TemplateDefaults(digest_text(system), variables, "tools" in source, idle)


def _find_default_system(render: Callable[[Sequence[Message]], str | None]) -> str:
    """Returns the system prompt with which a chat has the same prompt as without one, or an empty text."""
    prompt = render([_QUESTION]) or ""
    marked = render([{"role": "system", "content": _MARK}, _QUESTION]) or ""
    before, _, after = marked.partition(_MARK)
    system = prompt.removeprefix(before).removesuffix(after)
    return system if render([{"role": "system", "content": system}, _QUESTION]) == prompt else ""


def _list_assigned_values(name: str, source: str) -> list[JsonValue]:
    """Returns the literals in `set NAME = VALUE` and `NAME | default(VALUE)`, which may be the variable's default."""
    values: list[JsonValue] = []
    for literal in re.findall(rf"(?:set\s+{name}\s*=|\b{name}\s*\|\s*default\()\s*{_LITERAL}", source):
        with suppress(ValueError):  # an escape that JSON lacks
            values.append(literal[1:-1] if literal.startswith("'") else json.loads(literal))
    return values


def _select_description(tool: Tool) -> JsonValue:
    """Returns what a tool tells the model. Servers add `strict` and empty parameters to it."""
    function = tool.get("function") if isinstance(tool, dict) else None
    if not isinstance(function, dict):
        return tool
    parameters = function.get("parameters")
    if isinstance(parameters, dict) and "type" in parameters and not parameters.get("properties"):
        parameters = None
    return [function.get("name"), function.get("description") or None, parameters or None]


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]
