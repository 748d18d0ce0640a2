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
from raylm.utils.formatting import format_count
from raylm.utils.garbage import freeze_imports
from raylm.utils.silence import log_when_silent

if TYPE_CHECKING:
    from raylm.inference.chat import Chat, ChatReply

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
    from raylm.inference.chat import attach_images, join_parts, open_chat, read_images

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
                    reply = join_parts(parts)
                calls = {"tool_calls": reply.tool_calls} if chat.tools else {}
                write_answer(json.dumps({"reply": reply, **calls}))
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
    """Runs a conversation until /quit or EOF, attaching `images` (data URLs) to the first message.

    After a reply with tool calls, the user types each one's result.
    """
    from raylm.inference.chat import attach_images, read_images

    history: list[Mapping[str, Any]] = []
    pending_images = list(images)
    tools = f", with {format_count(len(chat.tools), 'tool')}" if chat.tools else ""
    write(f"{chat.title}{tools}\n{HELP}\n")
    while True:
        calls = _list_open_calls(history)
        if calls:
            write(f"Call: {calls[0]['function']['name']}({calls[0]['function']['arguments']})\n")
        try:
            line = read("result> " if calls else "> ").strip()
        except (EOFError, KeyboardInterrupt):
            write("\n")
            return
        try:
            if line == "/quit":
                return
            if line == "/reset":
                history = []
                write("Started over.\n")
            elif calls and line:
                result = {"role": "tool", "tool_call_id": calls[0]["id"], "content": line}
                if len(calls) > 1:
                    history.append(result)
                else:
                    history += _show_reply(chat, history, result, write)
            elif line.startswith("/image "):
                pending_images += read_images([line.partition(" ")[2].strip()], "/image")
                write("Added to the next message.\n")
            elif line.startswith("/"):
                write(HELP + "\n")
            elif line:
                message = attach_images({"role": "user", "content": line}, pending_images)
                pending_images = []
                history += _show_reply(chat, history, message, write)
        except RaylmError as error:
            write(f"{error}\n")


def _list_open_calls(history: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Returns the last reply's tool calls that have no result yet."""
    for num_results, message in enumerate(reversed(history)):
        if message["role"] != "tool":
            return list(message.get("tool_calls", ())[num_results:])
    return []


def _show_reply(
    chat: "Chat", history: Sequence[Mapping[str, Any]], message: Mapping[str, Any], write: Callable[[str], None]
) -> list[Mapping[str, Any]]:
    """Streams a reply until it ends or Ctrl-C stops it. Returns the message and the reply, or neither if it's empty."""
    from raylm.inference.chat import join_parts

    shown: list[ChatReply] = []
    try:
        with closing(chat.stream([*history, message])) as parts:
            for part in parts:
                shown.append(part)
                write(part)
    except KeyboardInterrupt:
        write(" [stopped]")
    write("\n")
    return [message, join_parts(shown).message] if shown else []
