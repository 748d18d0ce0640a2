"""Chat in the terminal with any OpenAI-compatible server.

/image attaches an image to the next message, /reset starts a new conversation, /quit or EOF exits, and Ctrl-C stops the
current response.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from raylm.data.formats.images import as_data_url
from raylm.data.schema import RowProblem
from raylm.errors import ServingError
from raylm.serving.client import connect_to_server
from raylm.utils.urls import hide_secrets

if TYPE_CHECKING:
    from openai import OpenAI

HELP = "/image FILE adds an image, /reset starts over, /quit exits, Ctrl-C stops a response."


def chat_in_terminal(
    url: str,
    *,
    api_key: str | None = None,
    system: str | None = None,
    max_tokens: int | None = None,
    model: str | None = None,
    images: Sequence[str] = (),
    once: str | None = None,
    read: Callable[[str], str] = input,
    write: Callable[[str], None] | None = None,
) -> None:
    """Runs a chat until /quit. Responses are sampled as set in the model's generation_config.json.

    url: URL of the server, with or without /v1.
    system: the system prompt.
    max_tokens: maximum length of a response, by default the rest of the context.
    model: name of a model or adapter, by default the first that the server lists.
    images: data: URLs of images for the first message.
    once: a single prompt to answer before exiting.

    Raises ServingError if the server does not respond or does not serve the model.
    """
    write = write or _write
    client, model = connect_to_server(url, api_key, model)
    beginning: list[dict[str, Any]] = [{"role": "system", "content": system}] if system else []
    if once is not None:
        for text in _stream_response(client, model, [*beginning, _make_user_message(once, images)], max_tokens):
            write(text)
        write("\n")
        return
    history = list(beginning)
    pending_images = list(images)
    write(f"{model} at {hide_secrets(url)}. {HELP}\n")
    while True:
        try:
            line = read("> ").strip()
        except (EOFError, KeyboardInterrupt):
            write("\n")
            return
        if line == "/quit":
            return
        if line == "/reset":
            history = list(beginning)
            write("Started over.\n")
        elif line.startswith("/image "):
            try:
                pending_images.append(as_data_url(line.partition(" ")[2].strip()))
                write("Added to the next message.\n")
            except RowProblem as problem:
                write(f"{problem}\n")
        elif line.startswith("/"):
            write(HELP + "\n")
        elif line:
            history.append(_make_user_message(line, pending_images))
            pending_images = []
            _show_response(_stream_response(client, model, history, max_tokens), history, write)


def _make_user_message(text: str, images: Sequence[str]) -> dict[str, Any]:
    """Returns a message of the user. images: data: URLs."""
    parts = [{"type": "image_url", "image_url": {"url": url}} for url in images]
    if not parts:
        return {"role": "user", "content": text}
    return {"role": "user", "content": [*parts, {"type": "text", "text": text}]}


def _show_response(parts: Iterator[str], history: list[dict[str, Any]], write: Callable[[str], None]) -> None:
    response = ""
    try:
        for text in parts:
            write(text)
            response += text
    except KeyboardInterrupt:
        write(" [stopped]")
    except ServingError as error:
        history.pop()
        write(f"{error}\n")
        return
    write("\n")
    history.append({"role": "assistant", "content": response})


def _stream_response(
    client: "OpenAI", model: str, history: list[dict[str, Any]], max_tokens: int | None
) -> Iterator[str]:
    """Yields the parts of the response to the last message, without the model's thinking. Raises ServingError."""
    import openai

    limit = {"max_tokens": max_tokens} if max_tokens else {}
    try:
        with client.chat.completions.create(model=model, messages=history, stream=True, **limit) as chunks:
            for chunk in chunks:
                if chunk.choices and chunk.choices[0].delta.content:
                    yield chunk.choices[0].delta.content
    except openai.APIError as error:
        raise ServingError(
            "the server", f"refused the request: {error.message}", "Start a new conversation with /reset."
        ) from None


def _write(text: str) -> None:
    import sys

    sys.stdout.write(text)
    sys.stdout.flush()
