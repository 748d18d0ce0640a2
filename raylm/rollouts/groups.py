"""What reward functions and reward models are given: one prompt's rollouts, and the state of the run."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raylm.data.formats.reasoning import ReasoningMarkers, split_reasoning
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.rollouts.agents.protocol import AgentOutcome

Completions = Sequence[str | list[dict[str, Any]]]
"""The completions of a prompt: their texts, or the messages of several turns."""


@dataclass(frozen=True, slots=True)
class RolloutGroup:
    """The rollouts of one prompt."""

    row: str
    """The prompt and its columns as JSON (data/tokenization/prompt_reader.py)."""
    completions: Completions
    token_ids: Sequence[list[int]] | None = None
    """The sampled tokens of each rollout. None if they are unknown."""
    outcomes: Sequence[AgentOutcome] = ()
    """Each rollout's agent or environment outcome. Empty if the run has neither."""
    calls: Sequence[ParsedCalls | None] = ()
    """Each rollout's tool calls, like `ParsedCompletion.calls`."""


@dataclass(frozen=True, slots=True)
class TrainerState:
    """The `trainer_state` argument of reward functions. Field names match Transformers.

    Attributes:
        global_step: Number of steps before the generation batch or the evaluation.
        max_steps: Number of steps of the run.
    """

    global_step: int
    max_steps: int


def to_turns(completions: Completions) -> list[list[dict[str, Any]]]:
    """Returns the messages of each completion."""
    return [[{"role": "assistant", "content": item}] if isinstance(item, str) else item for item in completions]


def remove_reasoning(turns: Sequence[Mapping[str, Any]], markers: Sequence[ReasoningMarkers]) -> list[dict[str, Any]]:
    """Returns the messages without the model's thinking."""
    messages = [dict(turn) for turn in turns]
    for message in messages:
        if message.get("role") == "assistant" and isinstance(message.get("content"), str):
            message["content"] = split_reasoning(message["content"], markers).answer
    return messages
