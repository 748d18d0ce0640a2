"""The `#/chat` view, which offers every server's models or a way to start a server."""

from functools import partial

from pydantic import BaseModel

from raylm.errors import RaylmError
from raylm.pages.render import render
from raylm.runs.run_dir import RunDir
from raylm.ui.chat.catalog import ChatModel, ModelCatalog
from raylm.ui.chat.runs import ChatRun, make_commands, read_chat_run
from raylm.ui.commands.manager import CommandManager
from raylm.ui.commands.spec import read_export_time
from raylm.ui.folder import NotFoundError
from raylm.ui.views.catalog import Catalog

_TEMPLATE = "ui/chat/view.html.jinja"


class ModelChoice(BaseModel):
    """A model that the chat offers, with the system prompt of its run."""

    id: str
    system: str | None


class ChatChoices(BaseModel):
    """The initial state of the chat, for chat.js."""

    models: list[ModelChoice]
    first: str | None
    second: str | None
    """The model for the comparison pane."""
    second_models: list[ModelChoice]
    """Choices for the comparison pane, where a base model gets its run's system prompt to keep the comparison fair."""
    is_comparing: bool


def render_chat(
    catalog: ModelCatalog, commands: CommandManager, *, model: str | None, second: str | None, run_name: str | None
) -> str:
    """Returns the HTML of the view.

    A model that is not served is never replaced by another one, because the user might not notice.

    Raises:
        NotFoundError: The run is unknown.
    """
    server = commands.get("serve")
    has_attached_models = any(not each.server.run_name for each in catalog.models)
    if server and not (run_name or model or has_attached_models) and server.spec.run.path.is_dir():
        run_name = server.spec.run_name
    first_model = None
    second_model = None
    if run_name:
        run = read_chat_run(catalog.folder, run_name)
        if run is None:
            raise NotFoundError(run_name, "is not a run in the runs folder.")
        first_model = next(iter(catalog.list_serving(run)), None)
        if first_model is None:
            return _render_without_model(catalog, commands, run)
        second_model = catalog.find_parent(first_model) or catalog.find_base(run)
    if not catalog.models:
        return _render_without_model(catalog, commands, None)
    try:
        first_model = catalog.find(model) if model else first_model
        second_model = catalog.find(second) if second else second_model
    except RaylmError as error:
        return render(_TEMPLATE, catalog=catalog, server=server, error=str(error))
    models = _list_choices(catalog, chosen=[first_model, second_model])
    second_models = {choice.id: choice for choice in models}
    if not second and first_model and second_model:
        system = second_models[first_model.name].system
        second_models[second_model.name] = ModelChoice(id=second_model.name, system=system)
    choices = ChatChoices(
        models=models,
        first=first_model.name if first_model else None,
        second=second_model.name if second_model else None,
        second_models=list(second_models.values()),
        is_comparing=bool(second or (second_model and second_model.server.run_name)),
    )
    return render(_TEMPLATE, catalog=catalog, server=server, choices=choices)


def _render_without_model(catalog: ModelCatalog, commands: CommandManager, run: ChatRun | None) -> str:
    """Returns the view for a run that isn't served yet, or for an empty catalog."""
    folder = catalog.folder
    server = commands.get("serve")
    run_name = run.path.relative_to(folder).as_posix() if run else None
    show = partial(render, _TEMPLATE, catalog=catalog, server=server, run_name=run_name, can_start=commands.can_start)
    if not commands.can_start:
        lines = run.suggest_commands(folder) if run else make_commands(["BASE", f"adapters={folder}"], folder)
        return show(shell_commands=lines)
    if server and server.spec.run_name == run_name:
        return show(is_loading=True)
    names = [run_name] if run_name else [name for kind, name in Catalog(folder).walk() if kind == "run"]
    return show(runs=[name for name in names if read_export_time(RunDir(folder / name)) is not None])


def _list_choices(catalog: ModelCatalog, chosen: list[ChatModel | None]) -> list[ModelChoice]:
    """Omits the runs that a server lists although they were trained on another base model, unless they are chosen."""
    choices = []
    for model in catalog.models:
        run = catalog.read_run(model)
        base = catalog.find_parent(model)
        if run is None or base is None or base.resembles(run.base) or model in chosen:
            choices.append(ModelChoice(id=model.name, system=run.system if run else None))
    return choices
