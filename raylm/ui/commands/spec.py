"""What the web UI tells a command's process, and what it hears back.

A run may come from anywhere, so its files never supply a command's options. They can only name the base model.
"""

import os
import re
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field, JsonValue

from raylm.config.inference import SamplingConfig
from raylm.config.ui import UiConfig
from raylm.data.schema import Tool
from raylm.errors import ErrorReport, RunDirError
from raylm.models.files.export_record import read_record
from raylm.models.files.folder import is_adapter
from raylm.runs.attempts import ATTEMPTS_FILE
from raylm.runs.checkpoints.layout import list_checkpoint_folders, parse_checkpoint_step
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import RunDir
from raylm.ui.fine_tuning.state_folder import EVALUATIONS_FOLDER, check_no_link
from raylm.ui.folder import locate

CommandName = Literal["chat", "export", "evaluate"]

_HUB_ID = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_REVISION = re.compile(r"\w[\w.+-]*(/\w[\w.+-]*)*", re.ASCII)


class CommandSpec(BaseModel):
    """A command for a run. It's passed on a command line, so it must not hold secrets."""

    name: CommandName
    folder: Path
    run_name: str
    base: str | None
    """Hub ID or folder of the base model. None if it's anything else, such as a URL, which would get our API keys."""
    base_revision: str | None
    cluster_address: str | None
    use_gpu: bool | Literal["auto"]

    @property
    def run(self) -> RunDir:
        """The run directory."""
        return RunDir(self.folder / self.run_name)


class LoadedChat(BaseModel):
    """A chat process that's ready to reply."""

    socket: str
    models: list[str]
    """The run's name, followed by its base model's unless there's a `base_problem`."""
    system: str | None
    tools: list[Tool] = []
    uses_gpu: bool
    takes_turns: bool
    """Whether only one of the models fits at a time."""
    base_problem: str


class ReplyRequest(SamplingConfig):
    """A conversation for one of a chat's models, as reports/pages/chat.js sends it."""

    model: str
    messages: list[dict[str, JsonValue]] = Field(min_length=1, fail_fast=True)
    tools: list[Tool] = Field(default=[], fail_fast=True)
    stream: Literal[True] = True


class CommandReport(BaseModel):
    """A command's progress and error, or the chat that it has loaded."""

    progress: str = "starting"
    error: ErrorReport | None = None
    chat: LoadedChat | None = None


def build_spec(config: UiConfig, name: CommandName, run_name: str) -> CommandSpec:
    """Returns a command for the run that a request names. Raises RaylmError if the run is missing or isn't safe."""
    folder = Path(config.folder).resolve()
    run = RunDir(locate(folder, run_name))
    if "$" in str(run.path):
        raise RunDirError(run_name, "has a $ in its path, which would be read as a variable.", "Rename the folder.")
    _check_links(folder, run, name)
    has_model = has_chat_model(run) if name == "chat" else read_export_time(run) is not None
    if name != "export" and not has_model:
        raise RunDirError(run_name, "has not exported a model yet.", "Click Export on the run's page.")
    base = run.read_settings().model
    if name != "export" and (run.path / ATTEMPTS_FILE).is_file():  # its base may have been replaced since
        base = base.replace({"path": resolve_model(str(run.path)).base or ""})
    is_local = base.path.startswith("/") and "$" not in base.path and os.path.exists(base.path)
    is_on_hub = _HUB_ID.fullmatch(base.path) and _REVISION.fullmatch(base.revision or "main")
    return CommandSpec(
        name=name,
        folder=folder,
        run_name=run.path.relative_to(folder).as_posix(),
        base=base.path if is_local or is_on_hub else None,
        base_revision=base.revision if is_on_hub else None,
        cluster_address=config.cluster_address,
        use_gpu=config.use_gpu,
    )


def has_chat_model(run: RunDir) -> bool:
    """Returns whether a run has exported a model, or at least an adapter."""
    return read_export_time(run) is not None or is_adapter(run.adapter)


def read_export_time(run: RunDir) -> float | None:
    """Returns when a run's model was exported, or None if it hasn't been."""
    file = run.export / "config.json"
    return file.stat().st_mtime if file.is_file() else None


def describe_export_lag(run: RunDir) -> str:
    """Returns a notice if a run has trained past its exported model, or "" if it hasn't."""
    record = read_record(run.export)
    last_step = max(map(parse_checkpoint_step, list_checkpoint_folders(run.checkpoints)), default=0)
    if record is None or not 0 < record.step < last_step:
        return ""
    return f"Chat and Evaluate use the model exported at step {record.step}. The last checkpoint is step {last_step}."


def _check_links(folder: Path, run: RunDir, name: CommandName) -> None:
    """Raises RunDirError if a link could make a command read or replace files outside the run."""
    patterns = ("*", "export/**/*", "adapter/**/*", "parent-*/**/*", ".*/*")  # interrupted exports are hidden
    paths = [path for pattern in patterns for path in run.path.glob(pattern)]
    if name == "evaluate":
        output = folder / EVALUATIONS_FOLDER
        paths += [output, *output.rglob("*")]
    for path in paths:
        if path != run.checkpoints:  # checkpoints may be on a larger disk
            check_no_link(path, folder)
