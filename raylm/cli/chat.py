"""`raylm chat`: one reply, or a conversation in the terminal."""

import json
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import raylm
from raylm.cli.arguments import Commands, add_command, add_settings
from raylm.cli.output import write_answer
from raylm.errors import ConfigError, RaylmError
from raylm.storage.urls import hide_secrets
from raylm.utils.garbage import freeze_imports
from raylm.utils.silence import log_when_silent

if TYPE_CHECKING:
    from raylm.inference.chat import Chat

HELP = "/image FILE adds an image, /reset starts over, /quit exits, Ctrl-C stops a reply"


def add(commands: Commands) -> None:
    """Declares chat."""
    chat = add_command(commands, "chat", _chat, "chat with a model or a running server", "runs/mine")
    first = ("MODEL", "run, Hub ID, folder, URI, GGUF file or server URL; or a YAML file with settings")
    add_settings(chat, "raylm.config.inference:ChatConfig", raylm.chat, first=first, takes_prompts=True)
    chat.add_argument("--image", action="append", metavar="FILE", help="image for the first message (repeatable)")


def _chat(options: Namespace) -> None:
    from raylm.config.inference import ChatConfig
    from raylm.config.load import load_config
    from raylm.inference.chat import attach_images, open_chat, read_images

    if len(options.prompts) > 1:
        raise ConfigError(
            hide_secrets(options.prompts[1]), "is not a setting (key=value).", "Put the prompt in quotes."
        )
    if options.json and not options.prompts:
        raise ConfigError("--json", "needs a prompt.", "Add one in quotes, or remove --json.")
    config = load_config(ChatConfig, options.config, options.overrides)
    images = read_images(options.image or [], "--image")
    with ExitStack() as stack:
        with freeze_imports("torch"):
            chat = stack.enter_context(open_chat(config))
        if not options.prompts:
            chat_in_terminal(chat, images=images)
            return
        with closing(chat.stream([attach_images({"role": "user", "content": options.prompts[0]}, images)])) as parts:
            if options.json:
                with log_when_silent():
                    write_answer(json.dumps({"reply": "".join(parts)}))
            else:
                for text in parts:
                    write_answer(text)
        write_answer("\n")


def chat_in_terminal(
    chat: "Chat",
    *,
    images: Sequence[str] = (),
    read: Callable[[str], str] = input,
    write: Callable[[str], None] = write_answer,
) -> None:
    """Runs a conversation until /quit or EOF, attaching `images` (data URLs) to the first message."""
    from raylm.inference.chat import attach_images, read_images

    history: list[Mapping[str, Any]] = []
    pending_images = list(images)
    write(f"{chat.title}\n{HELP}\n")
    while True:
        try:
            line = read("> ").strip()
        except (EOFError, KeyboardInterrupt):
            write("\n")
            return
        try:
            if line == "/quit":
                return
            if line == "/reset":
                history = []
                write("Started over.\n")
            elif line.startswith("/image "):
                pending_images += read_images([line.partition(" ")[2].strip()], "/image")
                write("Added to the next message.\n")
            elif line.startswith("/"):
                write(HELP + "\n")
            elif line:
                message = attach_images({"role": "user", "content": line}, pending_images)
                pending_images = []
                if reply := _show_reply(chat, [*history, message], write):
                    history += [message, {"role": "assistant", "content": reply}]
        except RaylmError as error:
            write(f"{error}\n")


def _show_reply(chat: "Chat", messages: Sequence[Mapping[str, Any]], write: Callable[[str], None]) -> str:
    """Streams a reply until it ends or Ctrl-C stops it, and returns it."""
    reply = ""
    try:
        with closing(chat.stream(messages)) as parts:
            for text in parts:
                reply += text
                write(text)
    except KeyboardInterrupt:
        write(" [stopped]")
    write("\n")
    return reply
