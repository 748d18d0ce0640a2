"""Finds the tool calls that a row teaches, and checks them against the row's tools.

A call that doesn't fit is reported but still trained, because published datasets often have a few.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from raylm.config.objective import LABELED
from raylm.data.formats.preference_pairs import RowConversations
from raylm.data.formats.tool_calls import ToolCall, find_misfit
from raylm.data.problems import as_utf8
from raylm.data.schema import Tool


class RowCalls(NamedTuple):
    """The tool's name for each of a row's calls, and why the first call that doesn't fit doesn't, as a sentence."""

    names: list[str]
    misfit: str | None


def check_calls(conversations: RowConversations, default_system: str | None) -> RowCalls | None:
    """Returns a row's calls, or None if it has neither calls nor tools.

    Masked turns, a pair's rejected side and completions that are labeled as bad don't count. They may be wrong on
    purpose.
    """
    row = conversations.rows[0]
    if row.kind not in ("conversation", "image_text") or (conversations.kind == LABELED and conversations.value < 0):
        return None
    messages = row.fields["messages"]
    tools = row.fields.get("tools", ())
    calls = [
        call for turn in messages if "tool_calls" in turn and turn.get("train", True) for call in turn["tool_calls"]
    ]
    if not (calls or tools):
        return None
    system = messages[0]["content"] if messages[0]["role"] == "system" else default_system or ""
    misfits = (_describe_misfit(call, tools, system) for call in calls)
    return RowCalls([as_utf8(call["function"]["name"]) for call in calls], next(filter(None, misfits), None))


def _describe_misfit(call: ToolCall, tools: Sequence[Tool], system: str) -> str:
    name = call["function"]["name"]
    if not tools:  # the system prompt may describe them instead
        return "" if name in system else as_utf8(f"calls {name}, but has no tools.")
    with suppress(Exception):  # a schema that trips the validator mustn't change which rows are trained
        if misfit := find_misfit(call, tools):
            return as_utf8(f"{misfit.problem}.")
    return ""
