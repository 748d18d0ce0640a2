"""Splits a conversation that's stored as one string, as in hh-rlhf and Glaive, into messages.

A transcript uses one style of speaker labels throughout, so labels in another style stay part of a turn's text.
"""

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from pydantic import JsonValue

from raylm.data.formats.tool_markup import parse_tool_turns, replace_system, split_glaive_system
from raylm.data.problems import DropReason, LayoutProblem, UnusedRow
from raylm.data.schema import Conversation, Message, build_conversation, check_text, get_messages, parse_messages

_LABEL_STYLES = (
    re.compile(r"(?:\A|\n\n)(Human|Assistant):"),
    re.compile(r"(?:^|(?<=<\|endoftext\|>) *)(SYSTEM|USER|ASSISTANT|FUNCTION RESPONSE):", re.MULTILINE),
    re.compile(r"^(System|Human|User|Assistant):", re.MULTILINE),
)
_ROLES = {"system": "system", "human": "user", "user": "user", "assistant": "assistant", "function response": "tool"}


def parse_chat(key: str, instance: Mapping[str, Any], role_map: Mapping[str, str]) -> Conversation:
    """Parses a row whose `key` holds either a list of messages or a transcript.

    Raises:
        RowProblem: The value is neither, a message is malformed, or a turn is missing or out of place.
    """
    chat = instance[key]
    if not isinstance(chat, str) or not any(style.match(chat.lstrip()) for style in _LABEL_STYLES):
        if key == "chat":
            raise LayoutProblem("chat isn't a transcript with USER: and ASSISTANT: turns.")
        return build_conversation(parse_messages(get_messages(key, instance), role_map), instance)
    messages = parse_tool_turns(parse_transcript(check_text(chat, key)))
    if not messages:
        raise UnusedRow(DropReason.UNREADABLE, "has a transcript that lacks the user or the assistant.")
    for previous, message in pairwise(messages):
        is_stray_result = message["role"] == "tool" and previous["role"] != "tool" and "tool_calls" not in previous
        if is_stray_result or message["role"] == "system":
            raise UnusedRow(DropReason.UNREADABLE, f"has a transcript with a {message['role']} turn out of place.")
    conversation = build_conversation(messages, instance)
    first = conversation["messages"][0]
    if first["role"] == "system":
        system, tools = split_glaive_system(first["content"])
        conversation["messages"] = replace_system(conversation["messages"], system)
        if tools:
            conversation.setdefault("tools", tools)
    return conversation


def parse_transcript(value: JsonValue) -> list[Message]:
    """Returns a transcript's messages, or none unless it starts with a label and has both a user and an assistant.

    A speaker's consecutive turns are joined, because a served model gets only one turn.
    """
    if not isinstance(value, str):
        return []
    text = value.lstrip()
    for style in _LABEL_STYLES:
        if not style.match(text):
            continue
        parts = style.split(text)
        messages: list[Message] = []
        for label, turn in zip(parts[1::2], parts[2::2], strict=True):
            role = _ROLES[label.lower()]
            content = turn.strip().removesuffix("<|endoftext|>").rstrip()
            if messages and role == messages[-1]["role"] and role != "tool":
                content = f"{messages.pop()['content']}\n\n{content}".strip()
            messages.append({"role": role, "content": content})
        if {"user", "assistant"} <= {message["role"] for message in messages}:
            return messages
    return []


def parse_prompt_transcript(value: JsonValue) -> list[Message]:
    """Returns the messages of a transcript that waits for the assistant's reply, or none for any other prompt.

    A finished transcript is something to summarize or classify, so it doesn't count.
    """
    messages = parse_transcript(value)
    if not messages:
        return []
    if str(value).rstrip().lower().endswith("\nassistant:"):
        return messages if messages[-1]["content"] else messages[:-1]
    is_hh_history = str(value).startswith("\n\nHuman:") and messages[-1]["role"] == "user"
    return messages if is_hh_history else []
