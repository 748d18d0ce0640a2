"""Chooses where a chat's model runs, and keeps the last model that this process loaded."""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from raylm.config.chat import ChatConfig
from raylm.errors import ConfigError
from raylm.models.files.download import read_model_version
from raylm.models.files.folder import derive_model_name, list_model_files, locate_model
from raylm.models.template_defaults import read_default_system
from raylm.serving.chat.remote import connect_for_chat, stream_from_server
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.urls import hide_secrets, to_local_path

if TYPE_CHECKING:
    from raylm.serving.chat.weights import LocalModel

logger = logging.getLogger(__name__)

Messages = Sequence[Mapping[str, Any]]
"""A conversation in OpenAI's format."""

_kept: dict[str, "LocalModel"] = {}
"""The loaded model, if any, under the result of `_identify_model`."""


@dataclass(frozen=True, slots=True)
class Chat:
    """A model that's ready to reply.

    Attributes:
        title: The model's name, and its server if it has one.
        system: System prompt for conversations that have none.
    """

    title: str
    system: str | None
    _generate: Callable[[Messages], Generator[str, None, None]]

    def stream(self, messages: Messages) -> Generator[str, None, None]:
        """Yields the parts of the reply to the last message, without the model's thinking. Closing the generator stops
        the model.

        Raises:
            RaylmError: The model can't take the conversation.
        """
        if self.system and messages[0].get("role") not in ("system", "developer"):
            messages = [{"role": "system", "content": self.system}, *messages]
        return self._generate(messages)


@contextmanager
def open_chat(config: ChatConfig) -> Iterator[Chat]:
    """Loads a model or connects to its server. A server that it starts ends with the block, while a model in this
    process stays loaded for the next chat.

    Raises:
        RaylmError: The model can't be loaded, or its server can't be reached.
    """
    from raylm.runs.resolve import resolve_model, resolve_models  # imports NumPy

    system = config.system
    if not config.is_url:
        name = str(resolve_model(config.model))
        config = resolve_models(config)
        if system is None:  # the template doesn't add it for gpt-oss, for an adapter on a server, or if it's replaced
            system = read_default_system(config.adapter or config.model)
        if not config.needs_server and (model := _find_or_open_model(config, name)):
            from raylm.serving.chat.local import LocalReplier

            title = derive_model_name(config.model) + (f" with {format_path(config.adapter)}" if config.adapter else "")
            yield Chat(title, system, LocalReplier(model, config).stream)
            return
        free_chat_model()
    with connect_for_chat(config) as server:
        yield Chat(f"{server.model} at {hide_secrets(server.url)}", system, partial(stream_from_server, server))


def free_chat_model() -> None:
    """Frees the memory of the model that the last chat loaded."""
    if _kept:
        from raylm.utils.device import release_freed_memory

        _kept.popitem()[1].unload()
        release_freed_memory()


def attach_images(message: Mapping[str, Any], images: Sequence[str]) -> Mapping[str, Any]:
    """Returns a message with images before its content. images: results of `read_images`."""
    if not images:
        return message
    content = message["content"]
    parts = [{"type": "text", "text": content}] if isinstance(content, str) else content
    return {**message, "content": [*({"type": "image_url", "image_url": {"url": url}} for url in images), *parts]}


def read_images(paths: Sequence[str], where: str) -> list[str]:
    """Returns image files as data: URLs. where: the argument's name, for messages. Raises ConfigError."""
    from raylm.data.formats.images import as_data_url
    from raylm.data.schema import RowProblem

    try:
        return [as_data_url(path) for path in paths]
    except RowProblem as problem:
        raise ConfigError(where, problem.problem, problem.remedy) from None


def _find_or_open_model(config: ChatConfig, name: str) -> "LocalModel | None":
    """Returns the kept model if it's still the right one, and otherwise replaces it. None if it needs a server."""
    key = _identify_model(config)
    if key not in _kept:
        free_chat_model()
        logger.info("loading %s", name)  # before the imports, which take seconds
        from raylm.serving.chat.weights import open_chat_model

        if model := open_chat_model(config):
            _kept[key] = model
    return _kept.get(key)


def _identify_model(config: ChatConfig) -> str:
    """Returns a text that changes with the files of the model and its adapter, and with how they're loaded."""
    paths = [locate_model(config.model).path, *filter(None, [config.adapter])]
    return repr([paths, *map(_read_version, paths), config.rope, config.dtype, config.engine])


def _read_version(path: str) -> str:
    if get_scheme(path):
        return read_model_version(path)
    stats = {file: file.stat() for file in sorted(list_model_files(to_local_path(path).resolve()))}
    return repr([(file, stat.st_ino, stat.st_size, stat.st_ctime_ns) for file, stat in stats.items()])
