"""The commands that a web UI has started: at most one chat, one export and one evaluation."""

import threading
from dataclasses import dataclass
from pathlib import Path

from raylm.config.ui import UiConfig
from raylm.errors import RunDirError
from raylm.reports.run_evaluation import find_evaluation_problem
from raylm.runs.checkpoints.layout import list_checkpoint_folders
from raylm.runs.run_dir import MARKER, RunDir
from raylm.storage.locks import is_locked
from raylm.ui.commands.process import RunCommand
from raylm.ui.commands.spec import (
    CommandName,
    LoadedChat,
    build_spec,
    describe_export_lag,
    read_export_time,
)
from raylm.ui.fine_tuning.state_folder import GPU_LOCK


@dataclass(frozen=True, slots=True)
class RunActions:
    """The actions available on a run's page."""

    has_export: bool
    can_export: bool
    export_lag: str
    evaluation_problem: str


class CommandManager:
    """Starts and stops commands. All methods block, and may be called from any thread."""

    def __init__(self, config: UiConfig) -> None:
        self._config = config
        self._folder = Path(config.folder).resolve()
        self._commands: dict[CommandName, RunCommand] = {}
        self._lock = threading.RLock()
        self._is_closed = False
        self.is_on_cluster = config.cluster_address is not None

    @property
    def can_start(self) -> bool:
        """Whether commands may be started."""
        return not (self._config.read_only or self._is_closed)

    @property
    def holds_gpu(self) -> bool:
        """Whether a command has a GPU that a training run may be waiting for."""
        chat = self.loaded_chat
        return is_locked(self._folder / GPU_LOCK) or bool(chat and chat.uses_gpu)

    @property
    def loaded_chat(self) -> LoadedChat | None:
        """The chat, if it's ready to reply."""
        command = self.get("chat")
        return command.report.chat if command and command.state == "ready" else None

    def get(self, name: CommandName) -> RunCommand | None:
        """Returns the latest command of a kind, unless it was stopped."""
        return self._commands.get(name)

    def start(self, name: CommandName, run_name: str) -> None:
        """Starts a command unless it's already running. A new chat replaces the previous one.

        Raises:
            RaylmError: `build_spec` rejects the run, for example because it doesn't exist.
            RunDirError: The run to export is still training, an earlier export or evaluation has to finish first, or
                the web UI is read-only or shutting down.
        """
        spec = build_spec(self._config, name, run_name)
        if name == "export" and is_locked(spec.run.path / MARKER):
            raise RunDirError(run_name, "is still training.", "Stop it first.")
        with self._lock:
            if not self.can_start:
                raise RunDirError(run_name, f"can't {name}, because the web UI is read-only or shutting down.")
            previous = self.get(name)
            if previous and previous.is_active:
                if previous.spec == spec and not previous.is_outdated:
                    return
                if name != "chat":
                    problem = f"the web UI can only {name} one run at a time."
                    raise RunDirError(run_name, problem, f"Wait for {previous.spec.run_name}, then try again.")
            self.stop(name)
            self._commands[name] = RunCommand(spec)

    def stop(self, name: CommandName) -> None:
        """Stops a command, or dismisses its error."""
        with self._lock:
            if command := self.get(name):
                command.stop()
                del self._commands[name]

    def stop_export(self, run_name: str) -> None:
        """Stops the export of a run that has resumed, because training may delete the checkpoint it's reading."""
        with self._lock:
            if (export := self.get("export")) and export.spec.run_name == run_name:
                self.stop("export")

    def close(self) -> None:
        """Stops all commands, and refuses new ones."""
        with self._lock:
            self._is_closed = True
            for name in list(self._commands):
                self.stop(name)

    def list_actions(self, path: Path) -> RunActions:
        """Returns the actions available for the run at `path`, which must come from `locate`."""
        run = RunDir(path)
        return RunActions(
            has_export=read_export_time(run) is not None,
            can_export=bool(list_checkpoint_folders(run.checkpoints)) and not is_locked(path / MARKER),
            export_lag=describe_export_lag(run),
            evaluation_problem=find_evaluation_problem(path),
        )
