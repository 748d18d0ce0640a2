"""The Python API for chatting with a model."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, overload

from raylm.errors import ConfigError
from raylm.sdk.calls import shows_log
from raylm.sdk.keywords import DEFAULT, Model, drop_defaults

if TYPE_CHECKING:
    from raylm.config.inference import ChatConfig
    from raylm.inference.chat import ChatReply


@overload
def chat(
    model: Model | Mapping[str, Any] | ChatConfig,
    prompt: str | Sequence[Mapping[str, Any]],
    *,
    stream: Literal[False] = False,
    images: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (),
    tools: Sequence[Mapping[str, Any]] | str | os.PathLike[str] | None = DEFAULT,
    system: str | None = DEFAULT,
    adapter: str | os.PathLike[str] | None = DEFAULT,
    max_tokens: int | None = DEFAULT,
    temperature: float | None = DEFAULT,
    top_p: float | None = DEFAULT,
    top_k: int | None = DEFAULT,
    repetition_penalty: float | None = DEFAULT,
    seed: int | None = DEFAULT,
    stop: str | Sequence[str] = DEFAULT,
    chat_template_kwargs: Mapping[str, bool | int | float | str] = DEFAULT,
    **settings: Any,
) -> ChatReply: ...


@overload
def chat(
    model: Model | Mapping[str, Any] | ChatConfig,
    prompt: str | Sequence[Mapping[str, Any]],
    *,
    stream: Literal[True],
    images: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (),
    tools: Sequence[Mapping[str, Any]] | str | os.PathLike[str] | None = DEFAULT,
    system: str | None = DEFAULT,
    adapter: str | os.PathLike[str] | None = DEFAULT,
    max_tokens: int | None = DEFAULT,
    temperature: float | None = DEFAULT,
    top_p: float | None = DEFAULT,
    top_k: int | None = DEFAULT,
    repetition_penalty: float | None = DEFAULT,
    seed: int | None = DEFAULT,
    stop: str | Sequence[str] = DEFAULT,
    chat_template_kwargs: Mapping[str, bool | int | float | str] = DEFAULT,
    **settings: Any,
) -> Iterator[ChatReply]: ...


@shows_log
def chat(
    model: Model | Mapping[str, Any] | ChatConfig,
    prompt: str | Sequence[Mapping[str, Any]],
    *,
    stream: bool = False,
    images: str | os.PathLike[str] | Sequence[str | os.PathLike[str]] = (),
    tools: Sequence[Mapping[str, Any]] | str | os.PathLike[str] | None = DEFAULT,
    system: str | None = DEFAULT,
    adapter: str | os.PathLike[str] | None = DEFAULT,
    max_tokens: int | None = DEFAULT,
    temperature: float | None = DEFAULT,
    top_p: float | None = DEFAULT,
    top_k: int | None = DEFAULT,
    repetition_penalty: float | None = DEFAULT,
    seed: int | None = DEFAULT,
    stop: str | Sequence[str] = DEFAULT,
    chat_template_kwargs: Mapping[str, bool | int | float | str] = DEFAULT,
    **settings: Any,
) -> ChatReply | Iterator[ChatReply]:
    """Returns a model's reply to a prompt or a conversation (docs/chat.md).

    The model runs in this process and stays loaded, so only the first call waits for it. It's reloaded when its files
    change, and freed when you call another raylm function. Sampling settings default to the model's
    generation_config.json.

    Args:
        model: A run, a model folder, a Hub ID, a GGUF file or a server's URL. Or the whole configuration: a YAML file,
            a mapping or a `ChatConfig`.
        prompt: The user's message, or the conversation so far as a list of messages with `role` and `content`.
        stream: Return the reply chunk by chunk, as it's generated. The model loads when you start iterating.
        images: Image files for the last message.
        tools: Tools that the model may call, as a list in OpenAI's format or a JSON file. raylm never runs them.
            Default: those that every training row offered. `[]` offers none.
        system: System prompt. Default: the one the model was trained with.
        adapter: A LoRA adapter to apply: its folder, or a run. For a server's adapter, use `URL#NAME`.
        max_tokens: Maximum length of the reply. Default: the rest of the context.
        temperature: Sampling temperature; 0 is greedy.
        top_p: Sample only from the most likely tokens whose probabilities add up to this value.
        top_k: Sample only from the k most likely tokens.
        repetition_penalty: Values above 1 penalize tokens that already appear in the conversation.
        seed: Sampling seed, which makes the reply repeatable.
        stop: One or more strings that end the reply.
        chat_template_kwargs: Chat template variables, such as `{"enable_thinking": False}`.
        settings: Any other setting of `ChatConfig`, such as `dtype` or `rope`.

    Returns:
        The reply without the model's thinking, or with `stream=True`, an iterator over its parts. It's a string
        that also has `tool_calls`. In a stream, they come with the last part.

    Raises:
        ConfigError: A setting is unknown or invalid, or an image cannot be read.
        DataError: The conversation is invalid, or too long for the model.
        ModelError: The model cannot be loaded, or doesn't generate text.
        ServingError: The server doesn't respond, or refuses the request.

    Example:
        print(raylm.chat("runs/mine", "Where is my order?", temperature=0))
    """
    from raylm.config.inference import ChatConfig
    from raylm.config.load import load_config
    from raylm.inference.chat import attach_images, join_parts, read_images

    keywords = drop_defaults(
        tools=tools,
        system=system,
        adapter=adapter,
        max_tokens=max_tokens,
        temperature=temperature,
        top_p=top_p,
        top_k=top_k,
        repetition_penalty=repetition_penalty,
        seed=seed,
        stop=stop,
        chat_template_kwargs=chat_template_kwargs,
    )
    config = load_config(ChatConfig, model, keywords, settings)
    messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else list(prompt)
    if not messages or not all(isinstance(message, Mapping) and "role" in message for message in messages):
        remedy = "Pass a string, or messages with a role and content. For several prompts, use raylm.generate."
        raise ConfigError("prompt", "is not a conversation.", remedy)
    paths = [images] if isinstance(images, str | os.PathLike) else images
    last = attach_images(messages[-1], read_images([os.fspath(path) for path in paths], "images"))
    parts = _stream_reply(config, [*messages[:-1], last])
    return parts if stream else join_parts(parts)


def _stream_reply(config: ChatConfig, messages: Sequence[Mapping[str, Any]]) -> Iterator[ChatReply]:
    from raylm.inference.chat import open_chat

    with open_chat(config) as session:
        yield from session.stream(messages)
