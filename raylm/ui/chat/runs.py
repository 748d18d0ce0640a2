"""What the chat reads from a run directory: its base model and system prompt, and the commands that serve it."""

import shlex
from dataclasses import dataclass
from pathlib import Path

from pydantic import AliasPath, BaseModel, Field, ValidationError

from raylm.config.load import read_yaml
from raylm.errors import ConfigError
from raylm.models.files.folder import is_adapter
from raylm.models.template_defaults import find_default_system
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.ui.folder import NotFoundError, locate


class _ChatSettings(BaseModel):
    """A part of config.yaml. TrainConfig would refuse the runs of other versions, whose models can still be served."""

    base: str = Field(validation_alias=AliasPath("model", "path"))
    system: str | None = Field(default=None, validation_alias=AliasPath("data", "system"))


@dataclass(frozen=True, slots=True)
class ChatRun:
    """A training run to chat with.

    Attributes:
        path: The run directory, with symlinks resolved.
        base: The run's `model.path`.
        system: The system prompt it was trained with.
    """

    path: Path
    base: str
    system: str | None

    def suggest_commands(self, folder: Path) -> list[str]:
        """Returns the commands that serve the run and attach the server, or none if it has exported nothing."""
        run = RunDir(self.path)
        has_export = (run.export / "config.json").is_file()
        is_child = self.path.parent == folder.resolve()
        if is_adapter(str(run.adapter)) and (is_child or not has_export):
            return make_commands([self.base, f"adapters={self.path.parent}"], self.path.parent)
        return make_commands([str(self.path)], folder) if has_export else []


def make_commands(serve_arguments: list[str], folder: Path) -> list[str]:
    """Returns the commands that start a server at its default address, and `raylm ui` with this server."""
    return [
        shlex.join(["raylm", "serve", *serve_arguments]),
        shlex.join(["raylm", "ui", str(folder), "servers=http://127.0.0.1:8000"]),
    ]


def read_chat_run(folder: Path, name: str) -> ChatRun | None:
    """Returns the run with a name relative to the folder, or None if there is none. The name may be any text."""
    try:
        path = locate(folder, name)
        file = (path / CONFIG_FILE).resolve()
        if not file.is_relative_to(folder.resolve()):
            return None
        settings = _ChatSettings.model_validate(read_yaml(file))
        system = settings.system or _read_inherited_system(folder, RunDir(path))
    except (NotFoundError, ConfigError, ValidationError, RuntimeError):  # RuntimeError: a loop of links
        return None
    return ChatRun(path, settings.base, system)


def _read_inherited_system(folder: Path, run: RunDir) -> str | None:
    """Returns the system prompt that a run's export has kept from its base. Follows no link out of the folder."""
    for model in (run.export, run.adapter):
        file = (model / "chat_template.jinja").resolve()
        if file.is_relative_to(folder.resolve()) and file.is_file():
            return find_default_system(file.read_text(encoding="utf-8", errors="replace"))
    return None
