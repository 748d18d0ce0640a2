"""The record of a conversation: its tokens are those that the engine has sampled."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from vllm.exceptions import VLLMValidationError
from vllm.logprobs import Logprob
from vllm.outputs import CompletionOutput, WeightVersionSpan
from vllm.sampling_params import RequestOutputKind, SamplingParams

from raylm.data.formats.reasoning import CompletionReader
from raylm.engines.call_reader import CallReader
from raylm.rollouts.agents.server import ConversationRecorder, RolloutSequence

PARTIAL = SamplingParams(output_kind=RequestOutputKind.DELTA)


class Engine:
    """Samples the tokens of a text one character at a time, which is not how a tokenizer splits it."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.prompts = list[str]()

    def ids(self, text: str) -> list[int]:
        return [token for part in text for token in self.tokenizer(part)["input_ids"]]

    async def generate(self, prompt: Any, params: Any, text: str) -> Any:
        self.prompts.append(self.tokenizer.decode(prompt["prompt_token_ids"]))
        ids = [*self.ids(text), self.tokenizer.convert_tokens_to_ids("<|im_end|>")]
        parts = [[token] for token in ids] if params.output_kind == RequestOutputKind.DELTA else [ids]
        for number, part in enumerate(parts, 1):
            log_probs = [{token: Logprob(-float(token))} for token in part]
            versions = [WeightVersionSpan("3", 0, 2), WeightVersionSpan("4", 2, len(ids))]
            reason = "length" if params.max_tokens in (1, len(ids)) else "stop"
            finish = reason if number == len(parts) else None
            output = CompletionOutput(0, text, part, None, log_probs, finish_reason=finish, weight_versions=versions)
            yield SimpleNamespace(outputs=[output])


@pytest.fixture
def ask(tokenizer: Any) -> Any:
    """A conversation, and a function that requests a completion of messages. It returns the prompt of the engine."""
    engine = Engine(tokenizer)
    conversation = ConversationRecorder(
        tokenizer,
        lambda params, number: params,
        CompletionReader(tokenizer),
        max_tokens=8,
        call_reader=CallReader(tokenizer, "tiny", "qwen2_5", {}),
    )

    def call(texts: list[str], completion: str, params: SamplingParams = SamplingParams(), **body: int) -> str:  # noqa: B008
        roles = ("user", "assistant") * len(texts)
        messages = [{"role": role, "content": text} for role, text in zip(roles, texts, strict=False)]
        conversation.record_request({"messages": messages, **body})
        ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)

        async def run() -> None:
            async for _ in conversation.generate(engine.generate, {"prompt_token_ids": ids}, params, completion):
                pass

        asyncio.run(run())
        assert engine.prompts[-1] == tokenizer.decode(ids)
        return engine.prompts[-1]

    return SimpleNamespace(conversation=conversation, call=call, ids=engine.ids)


def test_a_conversation_has_the_calls_of_all_its_completions(ask: Any) -> None:
    written = '<tool_call>{"name": "add", "arguments": {}}</tool_call>'
    ask.call(["hello"], written)
    assert ask.conversation.calls is None
    for completion in (written, "yes", written):
        ask.call(["hello"], completion, tools=[{"name": "add", "input_schema": {"type": "object"}}])
    assert [call["function"]["name"] for call in ask.conversation.calls.tool_calls] == ["add", "add"]


def sampled(tokenizer: Any, tokens: RolloutSequence) -> str:
    return str(
        tokenizer.decode([id for id, step in zip(tokens.token_ids, tokens.weights_steps, strict=True) if step >= 0])
    )


@pytest.mark.parametrize("params", [SamplingParams(), PARTIAL])
def test_a_conversation_is_one_sequence_with_the_sampled_tokens(tokenizer: Any, ask: Any, params: Any) -> None:
    ask.call(["who are you?"], "the model", params)
    ask.call(["who are you?", "the model", "really?"], "yes", params)
    (tokens,) = ask.conversation.sequences
    assert sampled(tokenizer, tokens) == "the model<|im_end|>yes<|im_end|>"
    first = ask.ids("the model")
    assert first != tokenizer("the model")["input_ids"]
    assert tokens.token_ids[: len(first)] == first
    assert tokens.log_probs[: len(first)] == [-float(token) for token in first]
    assert tokens.weights_steps[: len(first) + 2] == [3, 3, *[4] * (len(first) - 1), -1]
    assert [turn["content"] for turn in ask.conversation.turns] == ["the model", "really?", "yes"]


def test_a_changed_history_begins_a_new_sequence(tokenizer: Any, ask: Any) -> None:
    ask.call(["who are you?"], "a model")
    ask.call(["who are you?", "a cat", "really?"], "yes")
    assert [sampled(tokenizer, one) for one in ask.conversation.sequences] == ["a model<|im_end|>", "yes<|im_end|>"]


def test_each_sampled_token_is_in_one_sequence(tokenizer: Any, ask: Any) -> None:
    """Two calls continue the same completion."""
    ask.call(["who are you?"], "a model")
    for prompt, completion in (("really?", "yes"), ("which?", "this")):
        ask.call(["who are you?", "a model", prompt], completion)
    found = [sampled(tokenizer, one) for one in ask.conversation.sequences]
    assert found == ["a model<|im_end|>yes<|im_end|>", "this<|im_end|>"]


def test_a_conversation_is_truncated_if_any_completion_was_cut(ask: Any) -> None:
    ask.call(["who are you?"], "a model")
    assert not ask.conversation.is_truncated
    ask.call(["who are you?", "a model", "which?"], "the", SamplingParams(max_tokens=1))
    ask.call(["who are you?", "a model", "which?", "the", "really?"], "yes")
    assert ask.conversation.is_truncated


@pytest.mark.parametrize(
    ("body", "num_tokens", "is_truncated"),
    [
        ({"max_tokens": 2}, 2, False),
        ({"max_completion_tokens": 2}, 2, False),
        ({"max_output_tokens": 2}, 2, False),
        ({"max_tokens": 4}, 2, True),  # the context is full
        ({"max_tokens": 8}, 8, True),  # also the limit of the run
    ],
)
def test_a_lower_limit_of_the_agent_does_not_truncate_a_conversation(
    ask: Any, body: dict[str, int], num_tokens: int, is_truncated: bool
) -> None:
    ask.call(["which route?"], "a" * (num_tokens - 1), SamplingParams(max_tokens=num_tokens), **body)
    assert ask.conversation.is_truncated == is_truncated


def test_turns_are_full_completions_although_the_agent_sends_no_thinking_back(ask: Any) -> None:
    ask.call(["who?"], "<think>a</think> yes")
    ask.call(["who?", "yes", "really?"], "<think>b</think> yes")
    ask.call(["who?", "yes", "really?", "yes", "why?"], "<think>c")
    expected = ["<think>a</think> yes", "really?", "<think>b</think> yes", "why?", "<think>c"]
    assert [turn["content"] for turn in ask.conversation.turns] == expected
    assert ask.conversation.get_completion("<think>b</think> yes").answer == "yes"


def test_a_turn_with_a_tool_call_has_its_thinking_and_the_call_once(ask: Any) -> None:
    ask.call(["who?"], "<think>a</think>\n<tool_call>f</tool_call>")
    ask.call(["who?", "", "result"], "yes")
    assert [turn["content"] for turn in ask.conversation.turns] == ["<think>a</think>\n", "result", "yes"]


def test_a_refused_request_adds_no_turn(ask: Any) -> None:
    ask.call(["who?"], "<think>a</think>yes")
    with pytest.raises(VLLMValidationError):
        ask.call(["who?", "yes", "really?"], "no", SamplingParams(n=2))
    assert ask.conversation.turns == [{"role": "assistant", "content": "<think>a</think>yes"}]


def test_requests_that_change_the_distribution_are_refused(ask: Any) -> None:
    with pytest.raises(VLLMValidationError, match="one completion"):
        ask.call(["who are you?"], "a model", SamplingParams(n=2))
