"""Pacing with vLLM's own output queue in virtual time, and vLLM's parsers on merged chunks."""

import asyncio
import copy
import json
from collections import defaultdict
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI, Request

from raylm.engines.stream_merging import can_merge, merge_busy_streams, pace_outputs
from raylm.engines.versions import has_vllm_0_36
from raylm.serving.request_validation import add_request_validation
from tests.support.waiting import run_in_virtual_time

NUM_TOKENS = 40
CHAT = "/v1/chat/completions"
PARAMETERS = {"type": "object", "properties": {"city": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": PARAMETERS}}]


async def stream(
    num_running: int, *, step_s: float = 0.007, num_choices: int = 1, num_withheld: int = 0
) -> list[list[list[float]]]:
    """Returns how long each token waited, by choice and chunk. Each choice starts 20 steps after the previous one."""
    from vllm import CompletionOutput, RequestOutput
    from vllm.sampling_params import RequestOutputKind
    from vllm.v1.engine.output_processor import RequestOutputCollector

    queue = RequestOutputCollector(RequestOutputKind.DELTA, "a")
    clock = asyncio.get_running_loop().time
    made_s = {}

    async def produce(index: int) -> None:
        await asyncio.sleep(20 * index * step_s)
        for token in range(NUM_TOKENS):
            await asyncio.sleep(step_s)
            made_s[index, token] = clock()
            choice = CompletionOutput(index, "x" if token >= num_withheld else "", [token], None, None)
            queue.put(RequestOutput("a", None, [], None, [choice], len(made_s) == num_choices * NUM_TOKENS))

    async def generate() -> AsyncGenerator[Any, None]:
        while not (output := await queue.get()).finished:
            yield output
        yield output

    producers = asyncio.gather(*map(produce, range(num_choices)))
    waits: list[list[list[float]]] = [[] for _ in range(num_choices)]
    async for output in pace_outputs(generate(), range(num_running), num_choices=num_choices):
        received_s = clock()
        for choice in output.outputs:
            waits[choice.index].append([received_s - made_s[choice.index, token] for token in choice.token_ids])
    assert clock() == received_s  # no pause after the last chunk
    await producers
    return waits


@pytest.mark.parametrize(("num_running", "step_s"), [(1, 0.007), (32, 0.007), (128, 0.06)])
def test_a_lightly_loaded_or_slow_engine_delays_nothing(num_running: int, step_s: float) -> None:
    assert run_in_virtual_time(stream(num_running, step_s=step_s)) == [[[0]] * NUM_TOKENS]


@pytest.mark.parametrize(("num_choices", "num_withheld"), [(1, 0), (2, 0), (1, 9)])
def test_a_busy_engine_merges_all_but_the_first_tokens_for_at_most_50_ms(num_choices: int, num_withheld: int) -> None:
    for chunks in run_in_virtual_time(stream(33, num_choices=num_choices, num_withheld=num_withheld)):
        assert chunks[: num_withheld + 5] == [[0]] * (num_withheld + 5)
        assert sum(map(len, chunks)) == NUM_TOKENS
        assert 0.04 < max(map(max, chunks)) < 0.0501


def test_cancelling_during_a_pause_closes_the_engines_generator() -> None:
    """That's when vLLM aborts the request."""
    from vllm import CompletionOutput, RequestOutput

    async def generate() -> AsyncGenerator[Any, None]:
        while True:
            yield RequestOutput("a", None, [], None, [CompletionOutput(0, "x", [1] * 5, None, None)], False)

    async def test() -> None:
        outputs = generate()
        paced = pace_outputs(outputs, range(33), num_choices=1)
        await anext(paced)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(paced), 0.01)
        assert await anext(outputs, None) is None

    run_in_virtual_time(test())


@pytest.mark.parametrize(("is_streamed", "expected_s"), [(True, 0.15), (False, 0)])
def test_a_requests_approval_reaches_the_engine_through_vllms_route_decorator(
    is_streamed: bool, expected_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    from vllm import CompletionOutput, RequestOutput, SamplingParams
    from vllm.entrypoints.serve.utils.api_utils import validate_json_request, with_cancellation

    async def generate(*_: Any) -> AsyncGenerator[Any, None]:
        for step in range(4):
            yield RequestOutput("a", None, [], None, [CompletionOutput(0, "x", [1] * 5, None, None)], step == 3)

    engine = SimpleNamespace(generate=generate, output_processor=SimpleNamespace(request_states=range(33)))
    app = FastAPI()

    @app.post(CHAT, dependencies=[Depends(validate_json_request)])
    @with_cancellation
    async def route(raw_request: Request) -> int:
        return len([output async for output in engine.generate("", SamplingParams())])

    async def ask() -> float:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            assert (await client.post(f"http://server{CHAT}", json={"stream": is_streamed})).json() == 4
        return asyncio.get_running_loop().time()

    # This would affect the whole test process.
    monkeypatch.setattr("raylm.serving.request_validation.restrict_image_formats", lambda: None)
    add_request_validation(app, supports_auto_tool_choice=True, tokenizer_arguments=())
    merge_busy_streams(engine)
    assert run_in_virtual_time(ask()) == pytest.approx(expected_s)


def find_parser(tool_parser: str | None, reasoning_parser: str | None) -> Any:
    from vllm.parser import ParserManager

    return ParserManager.get_parser(
        tool_parser_name=tool_parser, reasoning_parser_name=reasoning_parser, enable_auto_tools=True
    )


@pytest.mark.parametrize(
    ("route", "body", "parsers", "expected"),
    [
        (CHAT, {}, (None, None), True),
        (CHAT, {"stream": False}, (None, None), False),
        (CHAT, {}, ("hermes", None), True),
        (CHAT, {"tools": TOOLS}, ("hermes", None), False),
        (CHAT, {}, ("hermes", "deepseek_r1"), False),
        ("/v1/completions", {}, ("hermes", "deepseek_r1"), True),
        ("/v1/responses", {}, (None, None), False),
    ],
)
def test_which_requests_are_merged(route: str, body: dict[str, Any], parsers: Any, expected: bool) -> None:
    assert can_merge(route, {"stream": True, **body}, find_parser(*parsers)) == expected


@pytest.fixture(scope="module")
def tagged_tokenizer(tokenizer: Any) -> Any:
    tagged = copy.deepcopy(tokenizer)
    tagged.add_tokens(["<think>", "</think>", "<tool_call>", "</tool_call>", "<|python_tag|>"])
    return tagged


def parse_in_chunks(parser_class: Any, tokenizer: Any, body: dict[str, Any], text: str, size: int) -> dict[str, str]:
    """Returns the fields that a client assembles from chunks of `size` tokens."""
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest

    request = ChatCompletionRequest(model="m", messages=[], **body)
    parser = parser_class(tokenizer, request.tools)
    tokens = tokenizer.encode(text)
    fields: dict[str, str] = defaultdict(str)
    for start in range(0, len(tokens), size):
        chunk = tokens[start : start + size]
        is_last = start + size >= len(tokens)
        if delta := parser.parse_delta(tokenizer.decode(chunk), chunk, request, [40], finished=is_last):
            fields["reasoning"] += delta.reasoning or ""
            fields["content"] += delta.content or ""
            for call in delta.tool_calls:
                fields[f"call {call.index}"] += (call.function.name or "") + (call.function.arguments or "")
    return {name: value for name, value in fields.items() if value}


QWEN_CALL = "<tool_call>\n<function=weather>\n<parameter=city>\nParis\n</parameter>\n</function>\n</tool_call>"
GLM_CALL = "<tool_call>weather<arg_key>city</arg_key><arg_value>Paris</arg_value></tool_call>"
PARSED_CALL = 'weather{"city": "Paris"}'


@pytest.mark.parametrize(
    ("tool_parser", "reasoning_parser", "call"),
    [
        ("qwen3_coder", "qwen3", QWEN_CALL),
        ("glm45", "glm45", GLM_CALL),
        ("qwen3_coder", "qwen3", ""),
        ("hermes", "qwen3", ""),
    ],
)
def test_merging_keeps_reasoning_and_tool_calls(
    tagged_tokenizer: Any, tool_parser: str, reasoning_parser: str, call: str
) -> None:
    parser = find_parser(tool_parser, reasoning_parser)
    body: dict[str, Any] = {"stream": True}
    expected = {"reasoning": "Is 1 < 2?", "content": "Let me see."}
    if call:
        body["tools"] = TOOLS
        expected |= {"call 0": PARSED_CALL, "call 1": PARSED_CALL}
    assert can_merge(CHAT, body, parser)
    text = f"<think>Is 1 < 2?</think>Let me see.{call}{call}"
    for size in (*range(1, 12), 30, 1000):
        assert parse_in_chunks(parser, tagged_tokenizer, body, text, size) == expected, size


def test_llamas_calls_are_merged_only_if_its_parser_reads_them(tagged_tokenizer: Any) -> None:
    """The parser is one of the older ones in vLLM 0.32, and has been rewritten since."""
    parser = find_parser("llama3_json", None)
    text = json.dumps({"name": "weather", "parameters": {"city": "Paris"}})
    results = [parse_in_chunks(parser, tagged_tokenizer, {"tools": TOOLS}, text, size) for size in (1, 5, 10, 20, 100)]
    assert results[0] == {"call 0": PARSED_CALL}
    reads_merged_chunks = all(result == results[0] for result in results)
    assert can_merge(CHAT, {"stream": True, "tools": TOOLS}, parser) == reads_merged_chunks == has_vllm_0_36()
