"""An OpenAI-compatible server that records each agent or environment conversation as tokens for training.

It's vLLM's own server, running in the engine's process and reachable only from that machine. Each conversation gets its
own URL. Recording happens where the server calls the engine, so it covers all routes, templates and parsers.
"""

import asyncio
import json
import socket
import uuid
from bisect import bisect_left
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, NamedTuple

from raylm.config.data import DataConfig
from raylm.data.formats.reasoning import CompletionReader, ParsedCompletion
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.schema import Tool
from raylm.data.templates.resolve import load_chat_template
from raylm.engines.call_reader import CallReader
from raylm.engines.engine_hooks import Generate, get_reasoning_parser, wrap_generate
from raylm.engines.openai_app import build_openai_app, make_default_server_args, remove_unsafe_routes
from raylm.engines.reasoning_parser import register_reasoning_parser
from raylm.engines.tool_parsers import detect_template_parser
from raylm.engines.vllm_engine import copy_as_final_only
from raylm.engines.vllm_errors import make_validation_error
from raylm.rollouts.agents.protocol import CONTEXT_IS_FULL, URL_IS_CLOSED

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send
    from transformers import PreTrainedTokenizerBase
    from vllm import CompletionOutput, RequestOutput, SamplingParams, TokensPrompt

    from raylm.engines.vllm_types import AsyncLLM

_MODEL = "policy"
_LIMIT_KEYS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
"""Keys with which a request limits the length of its completion."""


class RolloutSequence(NamedTuple):
    """A sequence that can be trained on.

    Attributes:
        prompt_ids: The first prompt.
        token_ids: All tokens after it: completions, and the messages between them.
        log_probs: Log-probability of each of `token_ids`, in nats.
        weights_steps: For each of `token_ids`, the step of the weights that sampled it, or -1 if it was not sampled.
    """

    prompt_ids: list[int]
    token_ids: list[int] = []
    log_probs: list[float] = []
    weights_steps: list[int] = []

    def _extend(self, ids: Sequence[int], log_probs: list[float], weights_steps: list[int]) -> "RolloutSequence":
        """Returns the sequence with more tokens."""
        return RolloutSequence(
            self.prompt_ids, [*self.token_ids, *ids], self.log_probs + log_probs, self.weights_steps + weights_steps
        )

    def with_input(self, ids: Sequence[int]) -> "RolloutSequence":
        """Returns the sequence extended with input tokens, which the model didn't sample."""
        return self._extend(ids, [0.0] * len(ids), [-1] * len(ids))

    def with_completion(self, output: "CompletionOutput") -> "RolloutSequence":
        """Returns the sequence extended with a finished completion."""
        candidates = zip(output.token_ids, output.logprobs, strict=True)
        steps = [int(span.version) for span in output.weight_versions or () for _ in range(span.start, span.end)]
        return self._extend(output.token_ids, [values[token].logprob for token, values in candidates], steps)


class _Call(NamedTuple):
    text: str
    tokens: RolloutSequence


class ConversationRecorder:
    """Records a conversation's model calls and joins them into training sequences.

    If a prompt continues an earlier prompt and completion, it reuses that call's tokens, because retokenizing the text
    might not reproduce the sampled tokens. Any other prompt starts a new sequence, for example when the chat template
    drops earlier thinking or an agent trims its history. The model therefore trains on exactly the prompts it would get
    from a server.

    Args:
        make_params: Maps a request's SamplingParams and position in the conversation to the parameters to use.
        max_tokens: `rollout.max_tokens`.
    """

    def __init__(
        self,
        tokenizer: "PreTrainedTokenizerBase",
        make_params: "Callable[[SamplingParams, int], SamplingParams]",
        reader: CompletionReader,
        *,
        max_tokens: int,
        call_reader: CallReader | None = None,
    ) -> None:
        self._call_reader = call_reader
        self._tools: list[Tool] = []
        self.calls: ParsedCalls | None = None
        """The tool calls of all completions so far, with the last one's content."""
        self._max_tokens = max_tokens
        self._agent_limits: list[int] = []
        """Limits below `max_tokens` that the agent has set. A completion of such a length is not truncated."""
        self._tokenizer = tokenizer
        self._make_params = make_params
        self.is_full = False
        """Whether the last prompt was refused as too long."""
        self._reader = reader
        self._completions: list[tuple[str, ParsedCompletion]] = []
        """The engine's text and the completion of each call."""
        self._calls: list[_Call] = []
        self._continued: set[int] = set()
        self._num_calls = 0
        self._num_prompt_messages = 0
        self._messages: list[dict[str, Any]] = []
        self._completed_messages: list[dict[str, Any]] = []
        self.text = ""
        self.is_truncated = False

    @property
    def sequences(self) -> list[RolloutSequence]:
        """The recorded sequences. Each sampled token is in one of them."""
        return [call.tokens for number, call in enumerate(self._calls) if number not in self._continued]

    @property
    def messages(self) -> list[dict[str, Any]]:
        """All messages. The model's are full completions, even though the agent received the thinking separately."""
        messages = self._completed_messages or self._messages  # a refused request repeats the last completion
        earlier = [completion for _, completion in self._completions[:-1]]
        turns = _restore_reasoning(messages[self._num_prompt_messages :], earlier)
        return [*messages[: self._num_prompt_messages], *turns, {"role": "assistant", "content": self.text}]

    @property
    def turns(self) -> list[dict[str, Any]]:
        """All messages after the prompt of the first call."""
        return self.messages[self._num_prompt_messages :]

    def record_request(self, content: dict[str, Any]) -> None:
        """Records a request's messages, tools and completion token limit."""
        tools = content.get("tools")
        self._tools = (
            [_as_chat_tool(tool) for tool in tools if isinstance(tool, dict)] if isinstance(tools, list) else []
        )
        limits = [content.get(key) for key in _LIMIT_KEYS]
        self._agent_limits += [limit for limit in limits if isinstance(limit, int) and limit < self._max_tokens]
        messages = content.get("messages") or content.get("input")
        self._messages = messages if isinstance(messages, list) else []
        self._num_prompt_messages = self._num_prompt_messages or len(self._messages)

    def get_completion(self, text: str) -> ParsedCompletion:
        """Returns the completion of the latest call for which the engine has returned this text."""
        return dict(self._completions).get(text) or ParsedCompletion(text, None, text)

    async def generate(
        self, generate: Generate, prompt: "TokensPrompt", params: "SamplingParams", *args: Any, **options: Any
    ) -> "AsyncIterator[RequestOutput]":
        """Wraps `generate` to use the recorded tokens and the run's sampling parameters."""
        structured = params.structured_outputs  # a structural tag comes from strict tools, which need not be called
        if params.n > 1 or (structured and not structured.structural_tag) or prompt.get("multi_modal_data"):
            raise make_validation_error(
                "Training allows one completion per request, with no images, structured outputs or forced calls."
            )
        tools = self._tools
        number = self._num_calls
        self._num_calls += 1
        continued_call, sequence = self._find_continued_call(prompt["prompt_token_ids"])
        prompt_ids = sequence.prompt_ids + sequence.token_ids
        training_params = copy_as_final_only(self._make_params(params, number))  # only a full completion can be split
        async for output in generate({**prompt, "prompt_token_ids": prompt_ids}, training_params, *args, **options):
            (generated,) = output.outputs
            if generated.finish_reason:
                completion = self._reader.read_output(prompt_ids, generated)
                self._completions.append((generated.text, completion))
                if self._call_reader and (calls := self._call_reader.read_output(prompt_ids, generated, tools)):
                    earlier = self.calls or ParsedCalls("")
                    is_broken = earlier.is_broken or calls.is_broken
                    self.calls = ParsedCalls(calls.content, [*earlier.tool_calls, *calls.tool_calls], is_broken)
                self._completed_messages = self._messages
                self._add_call(continued_call, sequence.with_completion(generated))
                self.text = completion.text
                if generated.finish_reason == "length" and len(generated.token_ids) not in self._agent_limits:
                    self.is_truncated = True
                self.is_full = False
            yield output

    def _find_continued_call(self, ids: list[int]) -> tuple[int | None, RolloutSequence]:
        """Returns the number of the call that a prompt continues, and the sequence that ends with the prompt."""
        text = self._decode(ids)
        for number in sorted(range(len(self._calls)), key=lambda index: -len(self._calls[index].text)):
            call = self._calls[number]
            if text.startswith(call.text):
                end = bisect_left(range(len(ids)), len(call.text), key=lambda end: len(self._decode(ids[:end])))
                if self._decode(ids[:end]) == call.text:
                    return number, call.tokens.with_input(ids[end:])
        return None, RolloutSequence(ids)

    def _add_call(self, continued_call: int | None, tokens: RolloutSequence) -> None:
        if continued_call in self._continued:  # another call has its tokens
            num_shared = len(self._calls[continued_call].tokens.token_ids)
            tokens = tokens._replace(weights_steps=[-1] * num_shared + tokens.weights_steps[num_shared:])
        elif continued_call is not None:
            self._continued.add(continued_call)
        self._calls.append(_Call(self._decode(tokens.prompt_ids + tokens.token_ids), tokens))

    def _decode(self, ids: list[int]) -> str:
        text: str = self._tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False)
        return text


def _as_chat_tool(tool: dict[str, Any]) -> Tool:
    """Returns a tool of the Responses or Messages API in the form of chat completions."""
    if "function" in tool:
        return tool
    parameters = tool.get("parameters") or tool.get("input_schema")
    return {"type": "function", "function": {"name": tool.get("name"), "parameters": parameters}}


def _restore_reasoning(messages: list[dict[str, Any]], completions: list[ParsedCompletion]) -> list[dict[str, Any]]:
    """Returns the messages, with the thinking in the content of those that repeat a completion.

    Messages are matched from the end, because an agent can drop or change earlier ones.
    """
    restored = list(messages)
    remaining = list(completions)
    for index, message in reversed(list(enumerate(messages))):
        if message.get("role") != "assistant":
            continue
        content = message.get("content") or ""
        if isinstance(content, list):
            content = "".join(part.get("text", "") for part in content)
        # The content lacks the end of the completion if that is a tool call.
        matches = [
            position
            for position, candidate in enumerate(remaining)
            if candidate.answer.strip().startswith(content.strip())
        ]
        if not matches:
            continue
        completion = remaining[matches[-1]]
        del remaining[matches[-1] :]
        if completion.reasoning is not None:
            is_whole = content.strip() == completion.answer.strip()
            text = completion.text if is_whole else completion.text.rpartition(completion.answer)[0] + content
            others = {key: value for key, value in message.items() if key not in ("reasoning", "reasoning_content")}
            restored[index] = {**others, "content": text}
    return restored


_CURRENT: ContextVar[ConversationRecorder | None] = ContextVar("raylm_conversation", default=None)


def _get_completion(text: str) -> ParsedCompletion:
    conversation = _CURRENT.get()
    assert conversation is not None, "each request belongs to a conversation"
    return conversation.get_completion(text)


def record_calls(engine: "AsyncLLM") -> None:
    """Starts recording the engine calls made by conversations' HTTP requests."""

    def generate_and_record(
        generate: Generate, prompt: "TokensPrompt", params: "SamplingParams", *args: Any, **options: Any
    ) -> "AsyncIterator[RequestOutput]":
        conversation = _CURRENT.get()
        if conversation is None:
            return generate(prompt, params, *args, **options)
        return conversation.generate(generate, prompt, params, *args, **options)

    wrap_generate(engine, generate_and_record)


class AgentServer:
    """ASGI application: `/NAME/v1/…` is vLLM's `/v1/…` for the conversation NAME."""

    def __init__(self, app: "ASGIApp", port: int) -> None:
        self._app = app
        self._port = port
        self._conversations: dict[str, ConversationRecorder] = {}
        self.server: asyncio.Task[None] | None = None
        """Keeps the task from being garbage collected."""

    @contextmanager
    def serve_conversation(self, conversation: ConversationRecorder) -> Iterator[str]:
        """Serves a conversation within the block. Yields its URL for OPENAI_BASE_URL."""
        name = uuid.uuid4().hex
        self._conversations[name] = conversation
        try:
            yield f"http://127.0.0.1:{self._port}/{name}/v1"
        finally:
            del self._conversations[name]

    async def __call__(self, scope: "Scope", receive: "Receive", send: "Send") -> None:
        from starlette.requests import Request
        from starlette.responses import PlainTextResponse

        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        _, name, path = f"{scope['path']}/".split("/", 2)
        if name not in self._conversations:
            await PlainTextResponse(URL_IS_CLOSED, 404)(scope, receive, send)
            return
        conversation = self._conversations[name]
        body = await Request(scope, receive).body()
        if body:
            content = json.loads(body)
            conversation.record_request(content)
            body = json.dumps({**content, "model": _MODEL}).encode()
        message: Message | None = {"type": "http.request", "body": body}

        async def receive_changed() -> "Message":
            nonlocal message
            first = message
            message = None
            return first or await receive()

        is_error = False

        async def send_checked(part: "Message") -> None:
            nonlocal is_error
            is_error |= part.get("status", 0) >= HTTPStatus.BAD_REQUEST
            if is_error and CONTEXT_IS_FULL.search(part.get("body", b"").decode(errors="replace")):
                conversation.is_full = True
            await send(part)

        token = _CURRENT.set(conversation)
        try:
            await self._app({**scope, "path": f"/{path.rstrip('/')}", "raw_path": None}, receive_changed, send_checked)
        finally:
            _CURRENT.reset(token)


def resolve_template_and_parser(tokenizer: "PreTrainedTokenizerBase", data: DataConfig) -> tuple[str, str | None]:
    """Returns the training chat template and vLLM's tool call parser for it (None if the format is unknown)."""
    loaded = load_chat_template(data.template, tokenizer, _MODEL, data.template_options, data.fallback_template)
    return loaded.to_jinja(data.system), detect_template_parser(loaded, tokenizer)


async def start_agent_server(engine: "AsyncLLM", tokenizer: "PreTrainedTokenizerBase", data: DataConfig) -> AgentServer:
    """Starts the server in this event loop, using the training chat template."""
    import uvicorn

    settings = make_default_server_args()
    settings.served_model_name = [_MODEL]
    settings.chat_template, settings.tool_call_parser = resolve_template_and_parser(tokenizer, data)
    settings.enable_auto_tool_choice = settings.tool_call_parser is not None
    # vLLM sets its own parser for gpt-oss, and accepts no other one.
    engine_parser = get_reasoning_parser(engine)
    settings.structured_outputs_config.reasoning_parser = engine_parser or register_reasoning_parser(_get_completion)
    app = await build_openai_app(engine, settings)
    remove_unsafe_routes(app)
    record_calls(engine)
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    agent_server = AgentServer(app, listener.getsockname()[1])
    server = uvicorn.Server(uvicorn.Config(agent_server, log_level="warning", lifespan="off", timeout_keep_alive=600))
    agent_server.server = asyncio.create_task(server.serve([listener]))
    return agent_server
