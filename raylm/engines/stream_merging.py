"""Sends a busy engine's streams in fewer, longer chunks, because a chunk costs far more CPU time than a token in it.

vLLM merges the tokens that a route hasn't picked up yet, so all it takes is a pause between chunks. vLLM's own
`stream_interval` counts tokens instead of time, and would also slow down an idle server.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sized
from contextlib import aclosing
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from raylm.engines.engine_hooks import Generate, wrap_generate

if TYPE_CHECKING:
    from fastapi import FastAPI
    from vllm import PromptType, RequestOutput, SamplingParams
    from vllm.parser import Parser

    from raylm.engines.vllm_types import AsyncLLM

_BUSY_REQUESTS = 32
_CHUNK_INTERVAL_S = 0.05
_NUM_OPENING_TOKENS = 5
"""Tokens that are sent without a pause. A reasoning parser hides an empty thinking block, which takes up to four."""
_MAY_MERGE: ContextVar[bool] = ContextVar("raylm_may_merge", default=False)


def merge_busy_streams(engine: "AsyncLLM") -> None:
    """Makes the engine pace the streams that `allow_merging` has approved."""

    def generate_paced(
        generate: Generate, prompt: "PromptType", sampling_params: "SamplingParams", *args: Any, **kwargs: Any
    ) -> AsyncIterator["RequestOutput"]:
        outputs = generate(prompt, sampling_params, *args, **kwargs)
        if not _MAY_MERGE.get():
            return outputs
        return pace_outputs(outputs, engine.output_processor.request_states, num_choices=sampling_params.n)

    wrap_generate(engine, generate_paced)


def allow_merging(app: "FastAPI", route: str, body: Mapping[str, Any]) -> None:
    """Approves the current request for merging, if it's a stream whose content can't change as a result."""
    chat = getattr(app.state, "openai_serving_chat", None)  # embedding models have none
    _MAY_MERGE.set(can_merge(route, body, chat.parser_cls if chat else None))


def can_merge(route: str, body: Mapping[str, Any], parser: "type[Parser] | None") -> bool:
    """Returns whether a request is a stream that parses the same way wherever its chunks end.

    vLLM's older parsers expect one token at a time. Given more, `llama3_json` can lose a call's arguments, for example.
    Routes such as /v1/responses have their own state machines, so they aren't merged either.
    """
    if not body.get("stream") or route not in ("/v1/completions", "/v1/chat/completions"):
        return False
    if route == "/v1/completions" or parser is None:
        return True
    in_use = (parser.reasoning_parser_cls, parser.tool_parser_cls if body.get("tools") else None)
    return all(part is None or part.engine_based_streaming for part in in_use)


async def pace_outputs(
    outputs: AsyncGenerator["RequestOutput", None], running: Sized, *, num_choices: int
) -> AsyncIterator["RequestOutput"]:
    """Yields a request's outputs, 50 ms apart while the engine is busy. No choice's first tokens are held back.

    Args:
        outputs: The result of `AsyncLLM.generate`.
        running: The engine's unfinished requests.
        num_choices: The request's `n`.
    """
    loop = asyncio.get_running_loop()
    opening = set(range(num_choices))
    num_tokens: Counter[int] = Counter()
    async with aclosing(outputs):
        async for output in outputs:
            due_s = loop.time() + _CHUNK_INTERVAL_S
            yield output
            if opening:
                for choice in output.outputs:
                    if choice.text:  # vLLM withholds incomplete characters, and anything that may begin a stop string
                        num_tokens[choice.index] += len(choice.token_ids)
                    if choice.finished() or num_tokens[choice.index] >= _NUM_OPENING_TOKENS:
                        opening.discard(choice.index)
            if not opening and not output.finished and len(running) > _BUSY_REQUESTS:
                await asyncio.sleep(due_s - loop.time())
