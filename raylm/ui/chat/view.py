"""The `#/chat` view, which shows the loaded run's chat or offers to load one."""

from functools import partial
from pathlib import Path

from pydantic import BaseModel

from raylm.data.schema import Tool
from raylm.reports.pages.render import render
from raylm.runs.best import BEST, follow_best
from raylm.runs.run_dir import RunDir
from raylm.ui.commands.manager import CommandManager
from raylm.ui.commands.spec import has_chat_model
from raylm.ui.folder import locate
from raylm.ui.views.catalog import Catalog


class ChatChoices(BaseModel):
    """The initial state of the chat, for chat.js."""

    models: list[str]
    system: str | None
    tools: list[Tool]
    is_comparing: bool
    key: str
    """See `RunCommand.model_key`. A conversation only continues with the models that it began with."""


def render_chat(folder: Path, commands: CommandManager, run_name: str | None, key: str | None) -> str:
    """Returns the HTML of the view. Raises NotFoundError for an unknown run.

    A run that isn't loaded is never replaced by the one that is, because the user might not notice.

    Args:
        key: The `ChatChoices.key` of the chat with `run_name` that the page already shows, if it's being refreshed.
    """
    run_name = locate(folder, run_name).relative_to(folder).as_posix() if run_name else None
    command = commands.get("chat")
    show = partial(
        render, "ui/chat/view.html.jinja", command=command, run_name=run_name, key=key, can_start=commands.can_start
    )
    if run_name and key and (command is None or command.model_key != key):
        return show(is_unloaded=True)
    if command is None or run_name not in (None, command.spec.run_name):
        names = [run_name] if run_name else _list_runs(Catalog(folder))
        return show(runs=[name for name in names if has_chat_model(RunDir(folder / name))])
    chat = commands.loaded_chat
    if chat is None:
        return show(is_loading=True)
    is_comparing = len(chat.models) > 1 and not chat.takes_turns
    choices = ChatChoices(
        models=chat.models, system=chat.system, tools=chat.tools, is_comparing=is_comparing, key=command.model_key
    )
    return show(choices=choices, run_name=command.spec.run_name, key=choices.key)


def _list_runs(catalog: Catalog) -> list[str]:
    """Returns the names of all runs, including each sweep's winner."""
    names = []
    for kind, name in catalog.walk():
        if kind == "run":
            names.append(name)
        elif kind == "sweep" and (winner := catalog.find("run", Path(str(follow_best(catalog.folder / name / BEST))))):
            names.append(winner)
    return names
