"""Compares a chat request with what the training rows of a model had in common."""

from collections.abc import Iterator, Mapping
from typing import Any, Literal, NamedTuple

from pydantic import JsonValue

from raylm.data.templates.traits import THINKING_VARIABLES, TemplateDefaults, digest_text, digest_tools
from raylm.models.export.input_profile import ABSENT, OFF, ON, InputProfile

LONG_INPUT_FACTOR = 2
"""A prompt is long if it has more than this many times the tokens of the long training prompts."""
_UNSET = (None, "auto")
"""Values of `chat_template_kwargs` that vLLM ignores."""
_STATES = {ON: "on", OFF: "off"}

Reason = Literal[
    "missing_system_prompt",
    "added_system_prompt",
    "other_system_prompt",
    "missing_tools",
    "added_tools",
    "other_tools",
    "thinking",
    "template_variable",
    "long_input",
]


class RequestDifference(NamedTuple):
    """A way in which a request differs. text: continues "MODEL was trained", and quotes nothing of the request."""

    reason: Reason
    text: str


class RequestComparer:
    """Compares the chat requests of one server with input profiles.

    defaults: those of the server's chat template.
    server_variables: vLLM's `default_chat_template_kwargs`.
    """

    def __init__(self, defaults: TemplateDefaults, server_variables: Mapping[str, JsonValue] | None = None) -> None:
        self._defaults = defaults
        self._server_variables = server_variables or {}
        self._default_digests = defaults.digest_variables(self._server_variables)

    def compare(self, profile: InputProfile, body: Mapping[str, Any], num_tokens: int) -> Iterator[RequestDifference]:
        """Yields the differences of a request, each reason at most once.

        body: of a request to /v1/chat/completions that vLLM has accepted.
        num_tokens: length of its prompt.
        """
        if profile.system is not None and (difference := self._compare_system(profile, body["messages"])):
            yield difference
        if profile.tools is not None and (difference := _compare_tools(profile.tools, body.get("tools"))):
            yield difference
        if profile.variables:
            yield from _compare_variables(profile.variables, self._digest_variables(body))
        if profile.prompt_tokens and num_tokens > LONG_INPUT_FACTOR * profile.prompt_tokens[1]:
            shortest, longest = profile.prompt_tokens
            text = f"with prompts of {shortest:,} to {longest:,} tokens; this request has {num_tokens:,}"
            yield RequestDifference("long_input", text)

    def _compare_system(self, profile: InputProfile, messages: list[dict[str, Any]]) -> RequestDifference | None:
        system = _read_system_prompt(messages)
        digest = self._defaults.system if system is None else digest_text(system)
        if digest == profile.system:
            return None
        if system is None and profile.is_default_system:
            text = "without a system prompt; for a request without one, the server's chat template has another default"
            return RequestDifference("other_system_prompt", text)
        if system is None:
            trained = "an empty" if profile.system == ABSENT else "a"
            return RequestDifference("missing_system_prompt", f"with {trained} system prompt; this request has none")
        if digest == ABSENT:
            return RequestDifference("missing_system_prompt", "with a system prompt; this request has an empty one")
        if profile.is_default_system or profile.system == ABSENT:
            return RequestDifference("added_system_prompt", "without a system prompt; this request has one")
        return RequestDifference("other_system_prompt", "with one system prompt; this request has another")

    def _digest_variables(self, body: Mapping[str, Any]) -> dict[str, str]:
        """Returns the digests of the variables with which vLLM renders a request."""
        requested = body.get("chat_template_kwargs") or {}
        if effort := body.get("reasoning_effort"):
            requested = {"enable_thinking": effort != "none", **requested, "reasoning_effort": effort}
        if not requested:
            return self._default_digests
        values = {name: value for name, value in requested.items() if value not in _UNSET}
        return self._defaults.digest_variables({**self._server_variables, **values})


def _read_system_prompt(messages: list[dict[str, Any]]) -> str | None:
    """Returns the text of the system messages at the beginning, joined as vLLM joins them. None if there are none."""
    texts: list[str] = []
    for message in messages:
        if message["role"] not in ("system", "developer"):
            break
        content = message.get("content") or ""
        if not isinstance(content, str):
            content = "\n".join(part if isinstance(part, str) else part.get("text") or "" for part in content)
        texts.append(content)
    return "\n\n".join(texts) if texts else None


def _compare_tools(trained: str, tools: list[Any] | None) -> RequestDifference | None:
    if trained == ABSENT:
        return RequestDifference("added_tools", "without tools; this request has some") if tools else None
    if not tools:
        return RequestDifference("missing_tools", "with tools; this request has none")
    if digest_tools(tools) != trained:
        return RequestDifference("other_tools", "with one set of tools; this request has another")
    return None


def _compare_variables(trained: Mapping[str, str], requested: Mapping[str, str]) -> Iterator[RequestDifference]:
    """Yields the first difference in thinking and the first in another variable. Skips variables that the server's
    template lacks."""
    texts: dict[Reason, str] = {}
    for name, digest in trained.items():
        value = requested.get(name, digest)
        if value == digest:
            continue
        if name in THINKING_VARIABLES:
            before, now = (_STATES.get(state, "at its default") for state in (digest, value))
            texts.setdefault("thinking", f"with thinking {before}; this request has it {now}")
        else:
            texts.setdefault("template_variable", f"with another value of {name} than this request has")
    return map(RequestDifference._make, texts.items())
