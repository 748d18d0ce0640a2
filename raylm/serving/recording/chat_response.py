"""Reads the completions in a response of /v1/chat/completions, complete or streamed, as the client gets them.

The engine knows only the generated text. Thinking and tool calls exist only in the response, after vLLM's parsers.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from raylm.data.sources.records import RecordedCompletion
from raylm.serving.middleware.asgi import Message

_EVENT_PREFIX = b"data: {"


@dataclass(slots=True)
class _Choice:
    content: list[str] = field(default_factory=list)
    reasoning: list[str] = field(default_factory=list)
    tool_calls: dict[int, dict[str, Any]] = field(default_factory=dict)
    finish_reason: str | None = None

    def add(self, choice: Mapping[str, Any]) -> None:
        message = choice.get("message") or choice.get("delta") or {}
        self.content.append(message.get("content") or "")
        self.reasoning.append(message.get("reasoning") or "")
        for position, part in enumerate(message.get("tool_calls") or ()):
            empty = {"type": "function", "function": {"name": "", "arguments": ""}}
            call = self.tool_calls.setdefault(part.get("index", position), empty)
            if part.get("id"):
                call["id"] = part["id"]
            for name in call["function"]:
                call["function"][name] += (part.get("function") or {}).get(name) or ""
        self.finish_reason = choice.get("finish_reason") or self.finish_reason


class ChatResponse:
    """Collects the ASGI messages of a response. model: the name in it, with the adapter."""

    def __init__(self) -> None:
        self.model = ""
        self._is_success = False
        self._is_stream = False
        self._pending = b""
        self._choices = defaultdict[int, _Choice](_Choice)

    def add(self, message: Message) -> bool:
        """Reads a message. Returns whether all completions have ended. A stream names all before the first ends."""
        if message["type"] == "http.response.start":
            self._is_success = message["status"] == 200
            self._is_stream = dict(message["headers"]).get(b"content-type", b"").startswith(b"text/event-stream")
        if message["type"] != "http.response.body" or not self._is_success:
            return False
        self._pending += message.get("body", b"")
        if self._is_stream:
            *lines, self._pending = self._pending.split(b"\n")
            for line in lines:
                if line.startswith(_EVENT_PREFIX):
                    self._add_event(msgspec.json.decode(line[len(_EVENT_PREFIX) - 1 :]))
        elif not message.get("more_body"):
            self._add_event(msgspec.json.decode(self._pending) or {})  # null if the client has disconnected
        return bool(self._choices) and all(choice.finish_reason for choice in self._choices.values())

    def get_completions(self) -> tuple[RecordedCompletion, ...]:
        """Returns the completions, without token ids."""
        return tuple(
            RecordedCompletion(
                index,
                "".join(choice.content),
                reasoning="".join(choice.reasoning),
                tool_calls=tuple(choice.tool_calls.values()),
                is_cut=choice.finish_reason not in ("stop", "tool_calls"),
            )
            for index, choice in sorted(self._choices.items())
        )

    def _add_event(self, event: Mapping[str, Any]) -> None:
        self.model = event.get("model") or self.model
        for choice in event.get("choices") or ():
            self._choices[choice["index"]].add(choice)
