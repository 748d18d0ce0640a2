"""What chat, generate and evaluate ask of a model, whichever backend runs it.

`plan_engines` and `open_engine` in inference/ choose and start the backend. Requests hold messages instead of tokens,
because a server applies its own chat template.
"""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, Protocol

from pydantic import JsonValue

from raylm.config.inference import BatchSamplingConfig, SamplingConfig
from raylm.data.formats.reasoning import ParsedCompletion
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.schema import Message, Tool
from raylm.utils.seeds import derive_seed


@dataclass(frozen=True, slots=True)
class Request:
    """A request for one completion.

    Attributes:
        prompt: Plain text to continue, or a conversation to reply to. The engine adds its `system` prompt if the
            conversation has none.
        chat_template_kwargs: Variables that override the engine's.
        file: The dataset file that the messages' image paths are relative to.
        answer_stop: Strings after which the rest of the answer isn't needed, so an engine may stop there. They don't
            apply to thinking, and stay in the text.
        logprobs: How many top candidates to return with each token's log-probability. Needs vLLM or a server.
        structured_outputs: A constraint, such as {regex: PATTERN}. Needs vLLM or a server.
    """

    prompt: str | Sequence[Message]
    sampling: SamplingConfig
    tools: Sequence[Tool] = ()
    chat_template_kwargs: Mapping[str, JsonValue] = field(default_factory=dict)
    file: str = ""
    answer_stop: Sequence[str] = ()
    logprobs: int | None = None
    structured_outputs: Mapping[str, JsonValue] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class TokenLogprob:
    """A token's log-probability in nats, and the most likely candidates for its position."""

    token: str
    logprob: float
    top: Sequence["TokenLogprob"] = ()


@dataclass(frozen=True, slots=True)
class Completion:
    """A model's reply.

    Attributes:
        text: The generated text, without control tokens or the stop string.
        parsed: The same text, split into thinking and answer.
        finish_reason: `length` if `max_tokens` or the context cut it off.
        completion_tokens: Number of generated tokens, including the end token. 0 if a server doesn't say.
        token_ids: The generated tokens, including the end token. None from a server.
    """

    text: str
    parsed: ParsedCompletion
    finish_reason: Literal["stop", "length"]
    prompt_tokens: int = 0
    completion_tokens: int = 0
    token_ids: Sequence[int] | None = None
    logprobs: Sequence[TokenLogprob] | None = None


@dataclass(frozen=True, slots=True)
class Reply:
    """A streamed reply, or a part of one. `finish_reason` and `calls` are None until the end."""

    answer: str = ""
    reasoning: str = ""
    finish_reason: Literal["stop", "length"] | None = None
    calls: ParsedCalls | None = None


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why one request has no completion. The engine keeps running. docs/generate.md describes the kinds."""

    kind: Literal["malformed", "internal_error", "template", "too_long", "refused"]
    problem: str


class Engine(Protocol):
    """A model that's ready to generate. Several threads may use it at once."""

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        """Yields each request's index and result as soon as it's ready, in any order.

        Raises:
            RaylmError: The engine has failed, so no request could succeed.
        """

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        """Yields the reply so far after each token. Closing the generator stops the model.

        Raises:
            RaylmError: The request is refused, or the engine has failed.
        """

    def close(self) -> None:
        """Frees the model or the connection."""


def make_row_sampling(config: BatchSamplingConfig, key: str | int) -> SamplingConfig:
    """Returns one row's sampling settings. Its seed depends only on `config.seed` and `key`, not on other rows."""
    seed = None if config.temperature == 0 else derive_seed(config.seed, key)
    return config.sampling.replace({"seed": seed})


def add_system_prompt(messages: Sequence[Message], system: str | None) -> list[Message]:
    """Returns a conversation that starts with `system`, unless it has its own system prompt."""
    if system and messages[0]["role"] not in ("system", "developer"):
        return [{"role": "system", "content": system}, *messages]
    return list(messages)
