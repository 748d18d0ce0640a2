"""Detects what a template drops by rendering a conversation with a marker in place of each text.

A template's markup depends on message roles and rarely on content, so this runs once per pattern of roles.
"""

import re
from collections.abc import Sequence

from raylm.data.schema import Message, Tool
from raylm.data.templates.assistant_spans import PROBE_TOOL, AssistantSpans

_MARK = re.compile(r"Vx\d+([cra])5xV")
_NAMES = {
    "system": "the system prompt",
    "user": "the text of a message",
    "assistant": "an assistant turn's text",
    "tool": "a tool result",
    "r": "an assistant turn's thinking",
    "a": "a tool call",
}


def mark_texts(messages: Sequence[Message], *, tools: bool) -> tuple[list[Message], list[Tool]]:
    """Returns the conversation and its tools, with a mark in place of each content, thinking and argument."""
    marked: list[Message] = []
    total_calls = 0
    for position, message in enumerate(messages):
        content = f"Vx{position}c5xV" if message["content"].strip() else ""
        marked_message: Message = {"role": message["role"], "content": content}
        if message.get("reasoning"):
            marked_message["reasoning"] = f"Vx{position}r5xV"
        for _ in message.get("tool_calls") or ():  # gpt-oss renders only a turn's first call
            function = {"name": "f", "arguments": {"x": f"Vx{total_calls}a5xV"}}
            call = {"type": "function", "id": f"call{total_calls:05}", "function": function}
            marked_message.setdefault("tool_calls", []).append(call)
            total_calls += 1
        if message["role"] == "tool":
            marked_message |= {"name": "f", "tool_call_id": f"call{max(total_calls - 1, 0):05}"}
        marked.append(marked_message)
    return marked, [PROBE_TOOL] if tools else []


def find_dropped(marked: Sequence[Message], sequences: Sequence[AssistantSpans]) -> str:
    """Describes the first part of a marked conversation that the template drops. Empty if nothing is dropped.

    An assistant turn must be in its own span, other messages in the last sequence. Messages after the last assistant
    turn are ignored.
    """
    trained = {message: sequence.text[start:end] for sequence in sequences for start, end, message in sequence.spans}
    last_text = sequences[-1].text if sequences else ""
    for position, message in enumerate(marked[: max(trained, default=-1) + 1]):
        text = trained.get(position, last_text)
        for mark in _MARK.finditer(str(message)):
            if mark[0] not in text:
                is_content = mark[1] == "c"
                return _NAMES[message["role"]] if is_content else _NAMES[mark[1]]
    return ""
