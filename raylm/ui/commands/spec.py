"""What the web UI tells a command's process, and what it hears back.

A run may come from anywhere, so its files never supply a command's options. They can only name the base model.
"""

import re
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from raylm.config.ui import UiConfig
from raylm.errors import RunDirError
from raylm.runs.run_dir import RunDir
from raylm.ui.chat.runs import read_chat_run
from raylm.ui.fine_tuning.state_folder import EVALUATIONS_FOLDER, has_no_link
from raylm.ui.folder import NotFoundError

CommandName = Literal["serve", "export", "evaluate"]

_HUB_ID = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?", re.ASCII)
_COMMIT = re.compile(r"[0-9a-f]{40}")


class CommandSpec(BaseModel):
    """A command for a run. It's passed on a command line, so it must not hold secrets."""

    name: CommandName
    folder: Path
    run_name: str
    base: str | None
    """Hub id or folder of the base model. None if it's anything else, such as a URL, which would get our API keys."""
    base_commit: str | None
    cluster_address: str | None

    @property
    def run(self) -> RunDir:
        """The run directory."""
        return RunDir(self.folder / self.run_name)

    @property
    def evaluation_folder(self) -> Path:
        """The evaluation's `output`."""
        return self.folder / EVALUATIONS_FOLDER / self.run_name


class CommandReport(BaseModel):
    """A command's error, or the address of a server that is ready."""

    error: str = ""
    url: str = ""
    uses_gpu: bool = False
    base_problem: str = ""
    """Why the server doesn't have the base model."""


def build_spec(config: UiConfig, name: CommandName, run_name: str) -> CommandSpec:
    """Returns a command for the run that a request names. Raises NotFoundError, or RunDirError if it isn't safe."""
    folder = Path(config.folder).resolve()
    run = read_chat_run(folder, run_name)
    if run is None:
        raise NotFoundError(run_name, "is not a run in the folder of the runs.")
    if "$" in str(run.path):
        raise RunDirError(run_name, "has a $ in its path, which would be read as a variable.", "Rename the folder.")
    is_local = run.base.startswith("/") and "$" not in run.base and Path(run.base).exists()
    spec = CommandSpec(
        name=name,
        folder=folder,
        run_name=run.path.relative_to(folder).as_posix(),
        base=run.base if is_local or _HUB_ID.fullmatch(run.base) else None,
        base_commit=run.revision if _COMMIT.fullmatch(run.revision or "") else None,
        cluster_address=config.cluster_address,
    )
    _check_links(spec)
    if name != "export" and read_export_time(spec.run) is None:
        raise RunDirError(run_name, "has not exported a model yet.", "Click Export on the run's page.")
    return spec


def read_export_time(run: RunDir) -> float | None:
    """Returns when a run's model was exported, or None if it hasn't been."""
    file = run.export / "config.json"
    return file.stat().st_mtime if file.is_file() else None


def _check_links(spec: CommandSpec) -> None:
    """Raises RunDirError if a link could make a command read or replace files outside the run."""
    patterns = ("*", "export/**/*", "adapter/**/*", ".*/*")  # hidden folders are left by interrupted exports
    paths = [path for pattern in patterns for path in spec.run.path.glob(pattern)]
    if spec.name == "evaluate":
        paths += [spec.evaluation_folder, *spec.evaluation_folder.rglob("*")]
    for path in paths:
        if path != spec.run.checkpoints and not has_no_link(path, spec.folder):  # checkpoints may be on a larger disk
            raise RunDirError(str(path), "is a link, which the web UI doesn't follow.", "Replace it with a copy.")
