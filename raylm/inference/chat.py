"""One user's conversation with a model. A model that runs in this process stays loaded for the next chat."""

import json
import logging
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any, Self

from raylm.config.inference import ChatConfig, InferenceConfig
from raylm.data.formats.images import as_data_url
from raylm.data.formats.tool_calls import ParsedCalls, format_calls
from raylm.data.problems import RowProblem
from raylm.data.prompts import parse_chat_messages
from raylm.data.schema import Message, Tool, parse_tools
from raylm.engines.llama_cpp import serve_gguf
from raylm.errors import ConfigError
from raylm.inference.backends.codec import read_generation_defaults
from raylm.inference.backends.protocol import Engine, Reply, Request, add_system_prompt
from raylm.inference.checks import check_template
from raylm.inference.launch import load_backend, log_loading, open_engine
from raylm.inference.plan import EnginePlan, GenerationLoad, check_settings_apply, plan_engines
from raylm.models.files.folder import derive_model_name, is_gguf
from raylm.models.files.opened import open_model
from raylm.runs.resolve import resolve_model
from raylm.storage.filesystem import format_path
from raylm.storage.urls import hide_secrets, to_local_path
from raylm.utils.silence import log_when_silent

logger = logging.getLogger(__name__)

_DEFAULTED = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
"""The settings that a vLLM server reads from generation_config.json, besides the length. It ignores `do_sample`."""


class ChatReply(str):
    """The text that `raylm.chat` returns, which also has the model's tool calls.

    Example:
        reply = raylm.chat("runs/mine", messages, tools="tools.json")
        messages += [reply.message, {"role": "tool", "tool_call_id": reply.tool_calls[0]["id"], "content": "Rain"}]
    """

    message: dict[str, Any]
    """The reply as the conversation's next message. Its `content` doesn't repeat the calls."""

    def __new__(cls, text: str, message: dict[str, Any] | None = None) -> Self:
        reply = super().__new__(cls, text)
        reply.message = message or {"role": "assistant", "content": text}
        return reply

    @property
    def tool_calls(self) -> list[dict[str, Any]]:
        """The calls in OpenAI's format, where `arguments` is JSON text. Empty if there are none."""
        return list(self.message.get("tool_calls", ()))


@dataclass(frozen=True, slots=True)
class Chat:
    """A model that's ready to reply. Its `title` has the model's name, and its server if it has one."""

    title: str
    _engine: Engine
    _config: ChatConfig
    tools: Sequence[Tool] = ()

    def stream(self, messages: Sequence[Mapping[str, Any]]) -> Generator[ChatReply, None, None]:
        """Yields the parts of the answer to a conversation in OpenAI's format, without the thinking. Only the last
        part can have tool calls."""
        conversation = parse_chat_messages(messages)
        with closing(self.stream_parts(conversation)) as parts:
            texts = _hide_thinking(parts, conversation)
            with log_when_silent():  # only until the reply begins, or its lines would interrupt it
                first = list(islice(texts, 1))
            yield from chain(first, texts)

    def stream_parts(self, conversation: Sequence[Message]) -> Generator[Reply, None, None]:
        """Yields what each token adds to the reply, even if that's nothing. Closing the generator stops the model."""
        config = self._config
        prompt = add_system_prompt(conversation, config.system)
        request = Request(prompt, config.sampling, self.tools, chat_template_kwargs=config.chat_template_kwargs)
        answer = _GrowingText()
        reasoning = _GrowingText()
        with closing(self._engine.stream(request)) as replies:
            for reply in replies:
                yield replace(reply, answer=answer.advance(reply.answer), reasoning=reasoning.advance(reply.reasoning))


@dataclass(slots=True)
class _GrowingText:
    shown: str = ""

    def advance(self, text: str) -> str:
        """Returns the part of the text that hasn't been shown yet."""
        text = text.lstrip()
        if self.shown.startswith(text):
            return ""
        added = text.removeprefix(self.shown)
        self.shown = text
        return added


@dataclass(slots=True)
class _OpenModel:
    plan: EnginePlan
    engine: Engine
    checked_variables: frozenset[str] = frozenset()


_kept: dict[str, _OpenModel] = {}
"""The loaded model, if any, under the result of `_identify_model`."""


@contextmanager
def open_chat(config: ChatConfig) -> Iterator[Chat]:
    """Loads a model or connects to its server. Only a model that runs with Transformers in this process outlasts the
    block.

    Raises:
        RaylmError: The model can't be loaded, or its server can't be reached.
    """
    check_settings_apply(config)
    tools = _read_tools(config.tools) if isinstance(config.tools, str) else check_tools(config.tools)
    with ExitStack() as stack:
        with log_when_silent():
            if config.is_server:
                chat = _connect(config, stack)
            elif is_gguf(config.model):
                chat = _connect(_start_llama_cpp(config, stack), stack)
            else:
                chat = _load(config, stack)
        yield chat if config.tools is None else replace(chat, tools=tools)


def free_chat_model() -> None:
    """Frees the memory of the model that the last chat loaded."""
    if _kept:
        _kept.popitem()[1].engine.close()


def add_sampling_defaults(config: ChatConfig, generation_config: Mapping[str, Any]) -> ChatConfig:
    """Fills in the unset sampling settings from a model's generation_config.json."""
    defaults = {name: generation_config.get(name) for name in _DEFAULTED}
    defaults["top_k"] = max(defaults["top_k"] or 0, 0)  # -1 also disables it
    defaults["max_tokens"] = generation_config.get("max_new_tokens")
    return config.replace({name: value for name, value in defaults.items() if getattr(config, name) is None})


def join_parts(parts: Iterable[ChatReply]) -> ChatReply:
    """Returns the whole reply that the parts of a stream make up."""
    parts = list(parts)
    return ChatReply("".join(parts), next((part.message for part in parts if part.tool_calls), None))


def build_call_message(calls: ParsedCalls | None, conversation: Sequence[Message]) -> dict[str, Any] | None:
    """Returns a reply with calls as the conversation's next message, in OpenAI's format. None if it has no calls."""
    if not calls or not calls.tool_calls:
        return None
    return {"role": "assistant", "content": calls.content, "tool_calls": format_calls(calls.tool_calls, conversation)}


def check_tools(definitions: Any, where: str = "tools") -> list[Tool]:
    """Returns a user's tools as training would read them. Raises ConfigError if they're malformed."""
    remedy = 'Write a list such as [{"type": "function", "function": {"name": "f", "parameters": {}}}].'
    try:
        tools = parse_tools(definitions, "its content")
    except RowProblem as problem:
        raise ConfigError(where, problem.problem, remedy) from None
    except TypeError as error:
        raise ConfigError(where, f"isn't JSON: {error}.", remedy) from None
    for position, tool in enumerate(tools):
        match tool:
            case str() | {"function": {"name": str()}}:
                pass
            case _:
                raise ConfigError(where, f"tool {position} has no name.", remedy)
    return tools


def attach_images(message: Mapping[str, Any], images: Sequence[str]) -> Mapping[str, Any]:
    """Returns the message with images (data URLs from `read_images`) inserted before its content."""
    if not images:
        return message
    content = message["content"]
    parts = [{"type": "text", "text": content}] if isinstance(content, str) else content
    return {**message, "content": [*({"type": "image_url", "image_url": {"url": url}} for url in images), *parts]}


def read_images(paths: Sequence[str], where: str) -> list[str]:
    """Reads image files and returns them as data URLs.

    Args:
        where: The argument name to show in error messages.

    Raises:
        ConfigError: A file can't be read or decoded as an image.
    """
    try:
        return [as_data_url(path) for path in paths]
    except RowProblem as problem:
        raise ConfigError(where, problem.problem, problem.remedy) from None


def _read_tools(file: str) -> list[Tool]:
    try:
        definitions = json.loads(to_local_path(file).read_bytes())
    except (OSError, ValueError) as error:
        problem = error.strerror if isinstance(error, OSError) else f"it isn't valid JSON: {error}"
        raise ConfigError("tools", f"{file} can't be read: {problem}.", "Name a JSON file, or write a list.") from None
    return check_tools(definitions, file)


def _connect(config: ChatConfig, stack: ExitStack) -> Chat:
    from raylm.inference.backends.server_backend import ServerBackend

    server = stack.enter_context(closing(ServerBackend(config)))
    return Chat(f"{server.model} at {hide_secrets(config.model.partition('#')[0])}", server, config)


def _start_llama_cpp(config: ChatConfig, stack: ExitStack) -> ChatConfig:
    """Serves a GGUF file, and returns the settings with the server's URL."""
    unsupported = InferenceConfig.model_fields.keys() - {"model", "system", "chat_template_kwargs", "max_model_len"}
    if changed := config.model_dump(include=unsupported, exclude_defaults=True):
        remedy = "Remove it, or chat with the export that the file was made from."
        raise ConfigError(min(changed), "doesn't apply to a GGUF file, which runs on llama.cpp.", remedy)
    file = to_local_path(config.model)
    free_chat_model()
    return config.replace({"model": stack.enter_context(serve_gguf(file, context=config.max_model_len or 0))})


def _load(config: ChatConfig, stack: ExitStack) -> Chat:
    # These two go with each request, so they can change without a reload. An empty system prompt turns off the default.
    loading = config.replace({"system": "" if config.system == "" else None, "chat_template_kwargs": {}})
    key = _identify_model(loading)
    model = _kept.get(key) or _open_model(loading, key, stack)
    planned = model.plan.config
    if not model.checked_variables.issuperset(config.chat_template_kwargs):
        check_template(planned.replace({"chat_template_kwargs": config.chat_template_kwargs}))
        model.checked_variables = model.checked_variables.union(config.chat_template_kwargs)
    title = derive_model_name(config.model) + (f" with {format_path(config.adapter)}" if config.adapter else "")
    config = add_sampling_defaults(config, read_generation_defaults(planned))
    return Chat(title, model.engine, config, model.plan.record.tools)


def _open_model(config: ChatConfig, key: str, stack: ExitStack) -> _OpenModel:
    from raylm.models.load import hide_transformers_warnings

    free_chat_model()  # before the plan measures the free memory
    with hide_transformers_warnings():
        (plan,) = plan_engines([config], GenerationLoad(is_interactive=True))
    if plan.uses_ray or plan.config.backend == "vllm":
        return _OpenModel(plan, stack.enter_context(open_engine(plan)))
    log_loading(plan)
    _kept[key] = _OpenModel(plan, load_backend(plan.config))
    return _kept[key]


def _hide_thinking(parts: Iterator[Reply], conversation: Sequence[Message]) -> Iterator[ChatReply]:
    has_thought = False
    has_answered = False
    for part in parts:
        if part.reasoning and not (has_thought or has_answered):
            has_thought = True
            logger.info("thinking")
        message = build_call_message(part.calls, conversation)
        if part.answer or message:
            has_answered = True
            yield ChatReply(part.answer, message)
        if part.calls and part.calls.is_broken:
            logger.warning("the reply has a tool call that can't be parsed")
    if has_thought and not has_answered:
        logger.warning("the reply ended before the model finished thinking: raise max_tokens or max_model_len")


def _identify_model(config: ChatConfig) -> str:
    """Returns a text that changes with the files of the model and its adapter, and with how they're loaded."""
    models = [resolve_model(name) for name in (config.model, config.adapter) if name]
    paths = [path for model in models for path in (model.weights or model.base, model.adapter) if path]
    settings = config.model_dump(include=InferenceConfig.model_fields.keys() - {"model", "adapter"})
    return repr([[(files.location, files.version) for files in map(open_model, paths)], settings])
