"""Maps model names to the servers that host them and the runs that trained them.

Models keep the name their server lists, or become NAME@HOST:PORT if two servers share it. A run's name resolves to the
model serving that run. Ambiguous names are rejected.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from raylm.errors import ServingError, suggest_name
from raylm.models.files.folder import derive_model_name
from raylm.runs.run_dir import RunDir
from raylm.ui.chat.runs import ChatRun, make_commands, read_chat_run
from raylm.ui.chat.server import ChatServer, ListedModel
from raylm.ui.commands.spec import BASE_SUFFIX
from raylm.ui.folder import NotFoundError


@dataclass(frozen=True, slots=True)
class ChatModel:
    """A model or adapter on a server.

    Attributes:
        name: The name that `raylm ui` clients use.
        card: Its entry in the server's model list.
    """

    name: str
    server: ChatServer
    card: ListedModel

    @property
    def full_name(self) -> str:
        """The name with the server's address, which clients can always use."""
        return f"{self.card.id}@{self.server.address}"

    @property
    def adapter(self) -> str | None:
        """NAME of an adapter BASE:NAME, or its run's name on the web UI's own server. None for a model."""
        if not self.card.parent:
            return None
        return self.server.run_name or self.card.id.removeprefix(f"{self.card.parent}:")

    def resembles(self, path: str) -> bool:
        """Returns whether this model has the name of a path or Hub ID. Its server may store it elsewhere."""
        name = self.card.id.removesuffix(BASE_SUFFIX)
        return derive_model_name(path) in (name, derive_model_name(self.card.root or self.card.id))


@dataclass(frozen=True, slots=True)
class ModelCatalog:
    """A snapshot of the available models.

    Attributes:
        folder: The runs folder.
        problems: A message per server that listed nothing.
    """

    folder: Path
    models: list[ChatModel]
    problems: list[str]

    def find(self, name: str) -> ChatModel:
        """Returns the model for a name in a request. Raises NotFoundError, and ServingError if it is ambiguous."""
        for model in self.models:
            if name in (model.name, model.full_name):
                return model
        namesakes = [model for model in self.models if model.card.id == name]
        if namesakes:
            raise _make_ambiguity_error(name, namesakes)
        run = read_chat_run(self.folder, name)
        matches = self.list_serving(run) if run else []
        if not matches:
            remedy = " ".join([*self.problems, self._suggest_remedy(name, run)])
            raise NotFoundError(f"model {name}", "no server has loaded it.", remedy)
        if any(model.server is not matches[0].server for model in matches):
            raise _make_ambiguity_error(name, matches)
        return matches[0]

    def list_serving(self, run: ChatRun) -> list[ChatModel]:
        """Returns the models that serve a run: its adapter on its base model, else its exported model.

        A base model at another path counts only if none is at the run's path. If it merely has the same name, its
        server refuses the adapter (serving/engine_check.py).
        """
        models = [model for model in self.models if self._is_named_after(model, run)]
        bases = [(model, base) for model in models if (base := self.find_parent(model))]
        return (
            [model for model, base in bases if base.card.root == run.base]
            or [model for model, base in bases if base.resembles(run.base)]
            or [model for model in models if not model.adapter]
        )

    def read_run(self, model: ChatModel) -> ChatRun | None:
        """Returns the run behind an exported model, or the run named like an adapter, which may have a different
        base."""
        name = self._get_run_name(model)
        return read_chat_run(self.folder, name) if name else None

    def find_parent(self, model: ChatModel) -> ChatModel | None:
        """Returns the model on which an adapter runs, or None for a model."""
        siblings = (other for other in self.models if other.server is model.server)
        return next((other for other in siblings if other.card.id == model.card.parent), None)

    def find_base(self, run: ChatRun) -> ChatModel | None:
        """Returns the base model of a run, if a server has it."""
        models = [model for model in self.models if not model.adapter]
        matches = [model for model in models if model.card.root == run.base]
        matches += [model for model in models if model.resembles(run.base)]
        return next(iter(matches), None)

    def _is_named_after(self, model: ChatModel, run: ChatRun) -> bool:
        name = self._get_run_name(model)
        return name is not None and self.folder / name == run.path

    def _get_run_name(self, model: ChatModel) -> str | None:
        """Returns the name that the run of a model would have in the folder, or None if it cannot have one."""
        if model.adapter or model.card.root is None:  # a gateway lists no path for a model without replicas
            return model.adapter or model.card.id
        export = Path(model.card.root)
        run = RunDir(export.parent)
        if export == run.export and run.path.is_relative_to(self.folder):
            return str(run.path.relative_to(self.folder))
        return None

    def _suggest_remedy(self, name: str, run: ChatRun | None) -> str:
        if run is None and self.models:
            return suggest_name(name, [model.name for model in self.models])
        commands = run.suggest_commands(self.folder) if run else make_commands(["MODEL"], self.folder)
        if not commands:
            return "The run has not exported a model yet."
        return f"Click Chat on a run's page, or run `{'` and `'.join(commands)}`."


async def fetch_catalog(servers: Sequence[ChatServer], folder: Path) -> ModelCatalog:
    """Asks all servers for their models. Nothing is cached, so a run can be used as soon as its server lists it."""
    problems = []

    async def list_models(server: ChatServer) -> list[ListedModel]:
        try:
            return await server.list_models()
        except ServingError as error:
            problems.append(str(error))
            return []

    listings = await asyncio.gather(*map(list_models, servers))
    # A name stays ambiguous while one of its servers is down. Otherwise, its requests would go to the other one.
    num_servers = Counter(name for server in servers for name in server.known_names)
    models = []
    for server, cards in zip(servers, listings, strict=True):
        for card in cards:
            name = server.run_name if server.run_name and card.parent else card.id
            num_others = num_servers[name] - (name == card.id)
            models.append(ChatModel(f"{name}@{server.address}" if num_others > 0 else name, server, card))
    return ModelCatalog(folder.resolve(), models, sorted(problems))


def _make_ambiguity_error(name: str, matches: Sequence[ChatModel]) -> ServingError:
    names = " or ".join(model.name for model in matches)
    return ServingError(f"model {name}", "is available on several servers.", f"Set model to {names}.")
