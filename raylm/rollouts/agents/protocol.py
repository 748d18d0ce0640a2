"""What goes into a conversation, and what comes out."""

import re
from dataclasses import dataclass
from typing import Any, NamedTuple

CONTEXT_IS_FULL = re.compile("maximum (context|model) length")
"""Part of vLLM's error for a prompt that is too long."""
URL_IS_CLOSED = "The conversation at this URL has ended"
"""The server's error for a client that has outlived its conversation."""
SEED_BITS = 31
"""Seed size, small enough for all common random generators."""

ToolSchemas = tuple[dict[str, Any], ...]
"""An environment's tools in OpenAI's format."""


class UsedActorError(Exception):
    """A conversation has failed on what an earlier one left in an installed package, such as a cached client."""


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
