"""An OpenAI endpoint that records the tokens of each conversation, for agents and environments.

It is vLLM's own server, in the process of the engine and only reachable from its machine. Each conversation has an
address of its own. The record is made where the server asks the engine, so it covers all routes, templates and parsers.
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
from typing import Any, NamedTuple

from raylm.config.data import DataConfig
from raylm.data.templates.reasoning import CompletionReader, ParsedCompletion
from raylm.data.templates.resolve import load_chat_template
from raylm.engines.engine_hooks import Generate, wrap_generate
from raylm.engines.openai_app import build_openai_app, make_default_server_args
from raylm.engines.reasoning_parser import register_reasoning_parser
from raylm.engines.tool_parsers import detect_tool_parser
from raylm.engines.vllm_engine import copy_as_final_only
from raylm.engines.vllm_errors import make_validation_error
from raylm.rollouts.agents.runner import CONTEXT_IS_FULL

_MODEL = "policy"
_LIMIT_KEYS = ("max_tokens", "max_completion_tokens", "max_output_tokens")
"""Keys with which a request limits the length of its answer."""


class RolloutSequence(NamedTuple):
    """A sequence that can be trained on. The last three are of the tokens after the first prompt.

    log_probs: in nats. weights_steps: step of the weights that sampled a token, or -1 if the model has not sampled it.
    """

    prompt_ids: list[int]
    token_ids: list[int] = []
    log_probs: list[float] = []
    weights_steps: list[int] = []

    def followed_by(self, ids: Sequence[int], log_probs: list[float], weights_steps: list[int]) -> "RolloutSequence":
        """Returns the sequence with more tokens."""
        return RolloutSequence(
            self.prompt_ids, [*self.token_ids, *ids], self.log_probs + log_probs, self.weights_steps + weights_steps
        )

    def asked(self, ids: Sequence[int]) -> "RolloutSequence":
        """Returns the sequence with tokens that are not the model's."""
        return self.followed_by(ids, [0.0] * len(ids), [-1] * len(ids))

    def answered(self, output: Any) -> "RolloutSequence":
        """Returns the sequence with a complete answer. output: vLLM's CompletionOutput."""
        likely = zip(output.token_ids, output.logprobs, strict=True)
        steps = [int(span.version) for span in output.weight_versions or () for _ in range(span.start, span.end)]
        return self.followed_by(output.token_ids, [values[token].logprob for token, values in likely], steps)


class _Call(NamedTuple):
    text: str
    tokens: RolloutSequence


class ConversationRecorder:
    """The calls of one program, joined to sequences.

    A prompt whose text continues an earlier prompt and its answer gets the tokens of that call, because the tokenizer
    could split the text of the answer in another way than it was sampled. Other prompts begin a new sequence, for
    example if the chat template removes earlier thinking, or if an agent shortens its history. So the model is trained
    on exactly the prompts that it gets from a server.
    """

    def __init__(
        self, tokenizer: Any, sampling: Callable[[Any, int], Any], reader: CompletionReader, *, max_tokens: int
    ) -> None:
        """sampling: returns the SamplingParams for those of a request, and its number in the conversation.
        max_tokens: `rollout.max_tokens`."""
        self._max_tokens = max_tokens
        self._program_limits: list[int] = []
        """Limits below `max_tokens` that the program has set. An answer of such a length is as long as it wants."""
        self._tokenizer = tokenizer
        self._sampling = sampling
        self.is_full = False
        """Whether the last prompt was refused as too long."""
        self._reader = reader
        self._completions: list[tuple[str, ParsedCompletion]] = []
        """The engine's text and the completion of each call."""
        self._calls: list[_Call] = []
        self._continued: set[int] = set()
        self._num_calls = 0
        self._num_given = 0
        self._messages: list[dict[str, Any]] = []
        self._answered_messages: list[dict[str, Any]] = []
        self.text = ""
        self.is_truncated = False

    @property
    def sequences(self) -> list[RolloutSequence]:
        """The recorded sequences. Each sampled token is in one of them."""
        return [call.tokens for number, call in enumerate(self._calls) if number not in self._continued]

    @property
    def messages(self) -> list[dict[str, Any]]:
        """All messages. Those of the model are full completions, although the program got their thinking apart."""
        messages = self._answered_messages or self._messages  # a refused request repeats the last answer
        earlier = [completion for _, completion in self._completions[:-1]]
        turns = _restore_reasoning(messages[self._num_given :], earlier)
        return [*messages[: self._num_given], *turns, {"role": "assistant", "content": self.text}]

    @property
    def turns(self) -> list[dict[str, Any]]:
        """All messages after the prompt of the first call."""
        return self.messages[self._num_given :]

    def read(self, content: dict[str, Any]) -> None:
        """Remembers the messages of a request, and its limit for the answer."""
        limits = [content.get(key) for key in _LIMIT_KEYS]
        self._program_limits += [limit for limit in limits if isinstance(limit, int) and limit < self._max_tokens]
        messages = content.get("messages") or content.get("input")
        self._messages = messages if isinstance(messages, list) else []
        self._num_given = self._num_given or len(self._messages)

    def completion_of(self, text: str) -> ParsedCompletion:
        """Returns the completion of the latest call for which the engine has returned this text."""
        return dict(self._completions).get(text) or ParsedCompletion(text, None, text)

    async def ask(self, generate: Callable[..., Any], prompt: Any, params: Any, *args: Any, **options: Any) -> Any:
        """Does the same as `generate`, with the recorded tokens and the sampling parameters of the training."""
        form = params.structured_outputs  # a structural tag is that of strict tools, which need not be called
        if params.n > 1 or (form and not form.structural_tag) or prompt.get("multi_modal_data"):
            raise make_validation_error(
                "Training supports requests with one answer, without images, a required format or a forced call."
            )
        number = self._num_calls
        self._num_calls = self._num_calls + 1
        before, tokens = self._begin(prompt["prompt_token_ids"])
        prompt_ids = tokens.prompt_ids + tokens.token_ids
        sampling = copy_as_final_only(self._sampling(params, number))  # only a full completion can be split
        async for output in generate({**prompt, "prompt_token_ids": prompt_ids}, sampling, *args, **options):
            (answer,) = output.outputs
            if answer.finish_reason:
                completion = self._reader.read_output(prompt_ids, answer)
                self._completions.append((answer.text, completion))
                self._answered_messages = self._messages
                self._end(before, tokens.answered(answer))
                self.text = completion.text
                if answer.finish_reason == "length" and len(answer.token_ids) not in self._program_limits:
                    self.is_truncated = True
                self.is_full = False
            yield output

    def _begin(self, ids: list[int]) -> tuple[int | None, RolloutSequence]:
        """Returns the number of the call that a prompt continues, and the sequence that ends with the prompt."""
        text = self._decode(ids)
        for number in sorted(range(len(self._calls)), key=lambda place: -len(self._calls[place].text)):
            known = self._calls[number]
            if text.startswith(known.text):
                end = bisect_left(range(len(ids)), len(known.text), key=lambda end: len(self._decode(ids[:end])))
                if self._decode(ids[:end]) == known.text:
                    return number, known.tokens.asked(ids[end:])
        return None, RolloutSequence(ids)

    def _end(self, before: int | None, tokens: RolloutSequence) -> None:
        if before in self._continued:  # another call has its tokens
            known = len(self._calls[before].tokens.token_ids)
            tokens = tokens._replace(weights_steps=[-1] * known + tokens.weights_steps[known:])
        elif before is not None:
            self._continued.add(before)
        self._calls.append(_Call(self._decode(tokens.prompt_ids + tokens.token_ids), tokens))

    def _decode(self, ids: list[int]) -> str:
        text: str = self._tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False)
        return text


def _restore_reasoning(messages: list[dict[str, Any]], completions: list[ParsedCompletion]) -> list[dict[str, Any]]:
    """Returns the messages, with the thinking in the content of those that repeat a completion.

    Messages are matched from the end, because a program can drop or change earlier ones.
    """
    restored = list(messages)
    remaining = list(completions)
    for index, message in reversed(list(enumerate(messages))):
        if message.get("role") != "assistant":
            continue
        content = message.get("content") or ""
        if isinstance(content, list):
            content = "".join(part.get("text", "") for part in content)
        # The content lacks the end of the answer if that is a tool call.
        matches = [place for place, known in enumerate(remaining) if known.answer.strip().startswith(content.strip())]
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


def _completion_of(text: str) -> ParsedCompletion:
    conversation = _CURRENT.get()
    assert conversation is not None, "each request belongs to a conversation"
    return conversation.completion_of(text)


def record_calls(engine: Any) -> None:
    """Records what the HTTP requests of conversations ask an engine from now on. engine: an AsyncLLM."""

    def recorded(generate: Generate, prompt: Any, params: Any, *args: Any, **options: Any) -> AsyncIterator[Any]:
        conversation = _CURRENT.get()
        arguments = (prompt, params, *args)
        return conversation.ask(generate, *arguments, **options) if conversation else generate(*arguments, **options)

    wrap_generate(engine, recorded)


class AgentServer:
    """ASGI application: `/NAME/v1/…` is vLLM's `/v1/…` for the conversation NAME."""

    def __init__(self, app: Any, port: int) -> None:
        self._app = app
        self._port = port
        self._conversations: dict[str, ConversationRecorder] = {}
        self.server: asyncio.Task[None] | None = None
        """Python would delete a task without a reference."""

    @contextmanager
    def serving(self, conversation: ConversationRecorder) -> Iterator[str]:
        """Yields the address for OPENAI_BASE_URL."""
        name = uuid.uuid4().hex
        self._conversations[name] = conversation
        try:
            yield f"http://127.0.0.1:{self._port}/{name}/v1"
        finally:
            del self._conversations[name]

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        from starlette.requests import Request
        from starlette.responses import PlainTextResponse

        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        _, name, path = f"{scope['path']}/".split("/", 2)
        if name not in self._conversations:
            await PlainTextResponse("This conversation has ended.", 404)(scope, receive, send)
            return
        conversation = self._conversations[name]
        body = await Request(scope, receive).body()
        if body:
            content = json.loads(body)
            conversation.read(content)
            body = json.dumps({**content, "model": _MODEL}).encode()
        message: dict[str, Any] | None = {"type": "http.request", "body": body}

        async def receive_changed() -> Any:
            nonlocal message
            first = message
            message = None
            return first or await receive()

        is_error = False

        async def send_checked(part: dict[str, Any]) -> None:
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


def resolve_template_and_parser(tokenizer: Any, data: DataConfig) -> tuple[str, str | None]:
    """Returns the chat template of the training, and vLLM's parser for its tool calls. None: the format is unknown."""
    template = load_chat_template(data.template, tokenizer, _MODEL, data.template_options).to_jinja()
    return template, detect_tool_parser(template, json.dumps(list(tokenizer.get_added_vocab()), ensure_ascii=False))


async def start_agent_server(engine: Any, tokenizer: Any, data: DataConfig) -> AgentServer:
    """Starts the endpoint in this event loop, with the chat template of the training."""
    import uvicorn

    settings = make_default_server_args()
    settings.served_model_name = [_MODEL]
    settings.chat_template, settings.tool_call_parser = resolve_template_and_parser(tokenizer, data)
    settings.enable_auto_tool_choice = settings.tool_call_parser is not None
    # vLLM sets its own parser for gpt-oss, and accepts no other one.
    engine_parser = engine.vllm_config.structured_outputs_config.reasoning_parser
    settings.structured_outputs_config.reasoning_parser = engine_parser or register_reasoning_parser(_completion_of)
    app = await build_openai_app(engine, settings)
    record_calls(engine)
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    endpoint = AgentServer(app, listener.getsockname()[1])
    server = uvicorn.Server(uvicorn.Config(endpoint, log_level="warning", lifespan="off", timeout_keep_alive=600))
    endpoint.server = asyncio.create_task(server.serve([listener]))
    return endpoint
