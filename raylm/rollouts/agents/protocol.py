"""What goes into a conversation, and what comes out."""

import re
from dataclasses import dataclass
from typing import Any, NamedTuple

CONTEXT_IS_FULL = re.compile("maximum (context|model) length")
"""Part of vLLM's error for a prompt that is too long."""
SEED_BITS = 31
"""Seed size, small enough for all common random generators."""

ToolSchemas = tuple[dict[str, Any], ...]
"""An environment's tools in OpenAI's format."""


class AgentOutcome(NamedTuple):
    """The outcome of an agent's conversation."""

    reward: float | None
    """None if the agent gives no reward."""
    problem: str = ""
    """Text for the log."""
    has_failed: bool = False
    """Whether the conversation must not be trained on."""
    is_truncated: bool = False
    """Whether an environment has cut the conversation short."""


@dataclass(frozen=True)
class Seeds:
    """A conversation's own seed, and the seed shared by all conversations for the same prompt."""

    conversation: int
    group: int


@dataclass(frozen=True)
class Assignment:
    """The input of a conversation. See `AgentRunner.run`."""

    row: str
    base_url: str
    seeds: Seeds


@dataclass(frozen=True)
class AgentInfo:
    """What a test import reveals about an agent."""

    tools: ToolSchemas = ()
    lacks_reward: bool = False
    """Whether it is an environment class without `get_reward`."""
    ignores_columns: bool = False
    """Whether it is an environment without `reset`, the only method that gets the columns of a row."""
