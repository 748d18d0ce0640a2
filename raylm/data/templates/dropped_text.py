"""Finds what a template drops, with a conversation that has a mark in place of each text.

What a template writes around messages depends on their roles, and rarely on their content, so this is done once for
each pattern of roles.
"""

import re
from collections.abc import Sequence
from typing import Any

from raylm.data.schema import Message
from raylm.data.templates.assistant_spans import PROBE_TOOL, AssistantSpans

_MARK = re.compile(r"Vx\d+([cra])5xV")
_NAMES = {
    "system": "the system text",
    "user": "the text of a message",
    "assistant": "the text of an answer",
    "tool": "the result of a tool",
    "r": "the thinking of an answer",
    "a": "a tool call",
}


def mark_texts(messages: Sequence[Message], *, tools: bool) -> tuple[list[Message], list[Any]]:
    """Returns the conversation and its tools, with a mark in place of each content, thinking and argument."""
    marked: list[Message] = []
    calls = 0
    for position, message in enumerate(messages):
        one: Message = {"role": message["role"], "content": f"Vx{position}c5xV" if message["content"].strip() else ""}
        if message.get("reasoning"):
            one["reasoning"] = f"Vx{position}r5xV"
        if num_calls := len(message.get("tool_calls") or ()):
            function = {"name": "f", "arguments": {"x": f"Vx{position}a5xV"}}
            ids = [f"call{number:05}" for number in range(calls, calls + num_calls)]
            one["tool_calls"] = [{"type": "function", "id": call, "function": function} for call in ids]
            calls += num_calls
        if message["role"] == "tool":
            one |= {"name": "f", "tool_call_id": f"call{max(calls - 1, 0):05}"}
        marked.append(one)
    return marked, [PROBE_TOOL] if tools else []


def find_dropped(marked: Sequence[Message], sequences: Sequence[AssistantSpans]) -> str:
    """Returns a description of the first part of a marked conversation that the template drops, or an empty string.

    An answer must be in the text that trains it, other messages in the last sequence. Messages after the last answer
    are ignored.
    """
    trained = {message: sequence.text[start:end] for sequence in sequences for start, end, message in sequence.spans}
    for position, message in enumerate(marked[: max(trained, default=-1) + 1]):
        text = trained.get(position, sequences[-1].text if sequences else "")
        for mark in _MARK.finditer(str(message)):
            if mark[0] not in text:
                return _NAMES[message["role"] if mark[1] == "c" else mark[1]]
    return ""
