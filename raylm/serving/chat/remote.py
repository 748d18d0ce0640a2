"""Chats through an OpenAI-compatible server: one that's already running, raylm's own, or llama.cpp's."""

import logging
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import uses_cluster
from raylm.config.inference import REQUEST_KEYS, ChatConfig
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.engines.llama_cpp import needs_llama_cpp, serve_gguf
from raylm.engines.tool_parsers import lacks_chat_template
from raylm.errors import ConfigError, ModelError, ServingError
from raylm.models.files.folder import resolve_model_folder
from raylm.serving.client import connect_to_server, read_client_key
from raylm.serving.middleware.api_keys import read_api_key
from raylm.storage.urls import to_local_path

if TYPE_CHECKING:
    from openai import OpenAI

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServerConnection:
    """A connection to a server. model: the served name. options: the other fields of each request."""

    client: "OpenAI"
    url: str
    model: str
    options: Mapping[str, Any]


@contextmanager
def connect_for_chat(config: ChatConfig) -> Iterator[ServerConnection]:
    """Connects to the server at `model`, or runs one for the duration of the block. Raises RaylmError."""
    api_key = read_client_key(config.model, config.api_key_file) if config.is_url else read_api_key(config.api_key_file)
    options = config.dump_sampling()
    if config.chat_template_kwargs:
        options["chat_template_kwargs"] = config.chat_template_kwargs
    with ExitStack() as stack:
        if config.is_url:
            _refuse_settings(config, ("adapter", "name"), "can't be changed on a server that's already running.")
            url = config.model
            name = config.adapter or config.name
        elif needs_llama_cpp(config.model):
            _refuse_settings(config, ("max_model_len",), "needs vLLM for a GGUF file, but only llama.cpp is installed.")
            url = stack.enter_context(serve_gguf(to_local_path(config.model), context=config.max_model_len or 0))
            name = None
            if "repetition_penalty" in options:
                options["repeat_penalty"] = options.pop("repetition_penalty")
        else:
            from raylm.serving.server import run_server

            endpoint = stack.enter_context(run_server(configure_chat_server(config)))
            url = endpoint.url
            name = endpoint.adapter
        client, model = connect_to_server(url, api_key, name)
        yield ServerConnection(stack.enter_context(client), url, model, options)


def configure_chat_server(config: ChatConfig) -> ServeConfig:
    """Returns the configuration of a chat's own server. Raises ModelError if it would have no chat template."""
    from raylm.serving.other_applications import name_temporary_application
    from raylm.serving.proxy import find_free_ports

    if config.template == "auto" and lacks_chat_template(resolve_model_folder(config.model), config.engine):
        remedy = "Set template to one of the presets that `raylm data templates` lists."
        raise ModelError(config.model, "has no chat template.", remedy)
    settings = {key: value for key, value in config.dump_changes().items() if key not in REQUEST_KEYS}
    if uses_cluster(config.cluster_address):
        settings |= name_temporary_application("chat")
    elif config.port is None:
        settings["port"] = find_free_ports(1)[0]
    return load_config(ServeConfig, settings)


def stream_from_server(server: ServerConnection, messages: Sequence[Mapping[str, Any]]) -> Generator[str, None, None]:
    """Yields the parts of the reply, without any thinking that the server separates from it. Raises ServingError."""
    import openai

    create = server.client.chat.completions.create
    is_thinking = False
    try:
        with create(model=server.model, messages=messages, stream=True, extra_body=server.options) as chunks:
            for delta in (chunk.choices[0].delta for chunk in chunks if chunk.choices):
                if delta.content:
                    is_thinking = False
                    yield delta.content
                elif getattr(delta, "reasoning", None) and not is_thinking:
                    is_thinking = True
                    logger.info("thinking")
    except openai.APIError as error:
        raise ServingError("the server", f"refused the request: {error.message}") from None
    if is_thinking:
        logger.warning("the reply ended before the model finished thinking: raise max_tokens or max_model_len")


def _refuse_settings(config: ChatConfig, allowed: Collection[str], problem: str) -> None:
    """Raises ConfigError for a setting that would have no effect."""
    if unused := config.dump_changes().keys() - REQUEST_KEYS - {"model", "api_key_file", *allowed}:
        raise ConfigError(min(unused), problem, "Remove this setting.")
