"""The view `#/chat`: the chat of raylm/pages with the models of all servers, or the commands that start a server."""

from pydantic import BaseModel

from raylm.errors import RaylmError
from raylm.pages.render import render
from raylm.ui.chat.catalog import ChatModel, ModelCatalog
from raylm.ui.chat.runs import make_commands, read_chat_run
from raylm.ui.folder import NotFoundError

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
    """The model of the second side, once that is shown."""
    second_models: list[ModelChoice]
    """The choices of the second side. There, the base of a run has the run's system prompt, for a fair comparison."""
    is_comparing: bool


def render_chat(catalog: ModelCatalog, *, model: str | None, second: str | None, run_name: str | None) -> str:
    """Returns the HTML of the view. Raises NotFoundError for an unknown run.

    A model that is not served is never replaced by another one, because the user might not notice.
    """
    first_model = None
    second_model = None
    if run_name:
        run = read_chat_run(catalog.folder, run_name)
        if run is None:
            raise NotFoundError(run_name, "is not a run in the folder of the runs.")
        first_model = next(iter(catalog.list_serving(run)), None)
        if first_model is None:
            return render(_TEMPLATE, catalog=catalog, run_name=run_name, commands=run.suggest_commands(catalog.folder))
        second_model = catalog.find_parent(first_model) or catalog.find_base(run)
    if not catalog.models:
        commands = make_commands(["BASE", f"adapters={catalog.folder}"], catalog.folder)
        return render(_TEMPLATE, catalog=catalog, commands=commands)
    try:
        first_model = catalog.find(model) if model else first_model
        second_model = catalog.find(second) if second else second_model
    except RaylmError as error:
        return render(_TEMPLATE, catalog=catalog, error=str(error))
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
        is_comparing=bool(second),
    )
    return render(_TEMPLATE, catalog=catalog, choices=choices)


def _list_choices(catalog: ModelCatalog, chosen: list[ChatModel | None]) -> list[ModelChoice]:
    """Omits the runs that a server lists although they were trained on another base model, unless they are chosen."""
    choices = []
    for model in catalog.models:
        run = catalog.read_run(model)
        base = catalog.find_parent(model)
        if run is None or base is None or base.resembles(run.base) or model in chosen:
            choices.append(ModelChoice(id=model.name, system=run.system if run else None))
    return choices
