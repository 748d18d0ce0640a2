"""Sends metrics, verdicts and models to Weights & Biases, whose client also stores metrics in `output`/wandb."""

import logging
import os
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.metrics import MetricsConfig, WandbConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.state import RUNNING, read_state, require_own_folder
from raylm.storage.files import get_user_cache
from raylm.storage.urls import hide_secrets
from raylm.utils.environment import set_default_variables

if TYPE_CHECKING:
    import wandb

INIT_TIMEOUT_S = 30.0
FINISH_TIMEOUT_S = 30.0


def is_offline(config: WandbConfig) -> bool:
    """Returns whether the settings or WANDB_MODE forbid uploads. `wandb.init(mode=...)` overrides that variable."""
    return config.mode == "offline" or os.environ.get("WANDB_MODE") in ("offline", "dryrun", "disabled")


def has_api_key() -> bool:
    """Returns whether the user is logged in, without prompting them or contacting the server."""
    if os.environ.get("WANDB_API_KEY"):
        return True
    import wandb

    return wandb.run is not None or bool(wandb.login(prompt=False, verify=False))


class WandbTracker:
    """The `Tracker` (uploader.py) for W&B."""

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        _silence_client()
        import wandb

        metrics_config = config.metrics
        self.run_id = run_id or uuid.uuid4().hex[:8]
        self._run = wandb.init(
            project=metrics_config.project,
            entity=metrics_config.wandb.entity,
            id=self.run_id,
            name=metrics_config.run_name or run_dir.name,
            group=metrics_config.group,
            tags=metrics_config.tags,
            config=make_job_paths_relative(hide_secrets(config.model_dump(mode="json"))),
            dir=str(run_dir),
            mode="offline" if is_offline(metrics_config.wandb) else "online",
            resume="allow",
            reinit="create_new",
            settings=_make_settings(),
        )

    def write(self, lines: Sequence[dict[str, Any]]) -> None:
        """Logs lines of metrics.jsonl with their original times."""
        for line in lines:
            metrics = {name: value for name, value in line.items() if name not in ("step", "time")}
            metrics["_timestamp"] = line["time"]
            self._run.log(metrics, step=line["step"])

    def close(self, status: str) -> None:
        """Finishes the run. W&B shows a stopped run as finished."""
        self._run.finish(exit_code=_to_exit_code(status))


class WandbEntry:
    """The `Entry` (results.py) for W&B. Results go to the run's summary, because its history can't go back a step."""

    VARIABLE: ClassVar[str] = "WANDB_ENTITY"

    def __init__(self, config: MetricsConfig, run: RunDir, run_id: str, destination: str | None) -> None:
        _silence_client()
        self._project = config.project
        self._entity = destination
        self._run_id = run_id
        self._status = read_state("wandb", config, run.path)["status"]
        self._is_offline = is_offline(config.wandb)
        if self._is_offline:
            self._folder = require_own_folder(run)  # for `wandb sync`
            return
        # A folder's wandb/settings file can name another server, which would get the user's API key.
        self._folder = get_user_cache("trackers")
        if Path.cwd().is_relative_to(run.path.resolve()) and any(Path.cwd().glob("*wandb/settings")):
            raise ConfigError(str(run.store), "has its own W&B settings.", "Run the command from another folder.")
        if not has_api_key():
            raise ConfigError("wandb", "has no API key.", "Set WANDB_API_KEY, or run `wandb login`.")

    def add_results(self, values: Mapping[str, float | str], step: int) -> None:
        """Updates the summary."""
        with self._reopen() as run:
            run.summary.update(dict(values))

    def add_model(self, files: Mapping[str, Path], step: int) -> None:
        """Logs the files as a version of the artifact `model-RUN_ID`, with the alias `step-N`."""
        import wandb

        staging = {"WANDB_DATA_DIR": str(self._folder / "wandb")}  # by default, it's in the user's home
        with set_default_variables(staging), self._reopen() as run:
            artifact = wandb.Artifact(f"model-{self._run_id}", type="model", metadata={"step": step})
            for name, file in files.items():
                # Offline, W&B needs its own copy (`mutable`), since the export may change before `wandb sync`.
                artifact.add_file(
                    str(file), name, skip_cache=True, policy="mutable" if self._is_offline else "immutable"
                )
            run.log_artifact(artifact, aliases=[f"step-{step}"])
            if not self._is_offline:
                artifact.wait()  # `finish` would give up after FINISH_TIMEOUT_S

    @contextmanager
    def _reopen(self) -> Iterator["wandb.Run"]:
        import wandb

        settings = _make_settings()
        settings.x_disable_stats = True
        # Reopening marks the run as running, and W&B takes a running run that falls silent for crashed.
        settings.x_update_finish_state = self._status != RUNNING
        self._folder.mkdir(parents=True, exist_ok=True)
        run = wandb.init(
            project=self._project,
            entity=self._entity,
            id=self._run_id,
            dir=str(self._folder),
            mode="offline" if self._is_offline else "online",
            resume="must",
            reinit="create_new",
            settings=settings,
        )
        try:
            yield run
        finally:
            run.finish(exit_code=_to_exit_code(self._status))


def _to_exit_code(status: str) -> int:
    return 1 if status == "failed" else 0


def _silence_client() -> None:
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # no crash reports
    logging.getLogger("wandb").setLevel(logging.WARNING)


def _make_settings() -> "wandb.Settings":
    """Returns settings that don't record the console, the command line or the code, which can contain secrets."""
    import wandb

    return wandb.Settings(
        console="off",
        silent=True,
        disable_git=True,
        disable_code=True,
        save_code=False,
        x_disable_meta=True,
        use_dot_wandb=False,
        init_timeout=INIT_TIMEOUT_S,
        finish_timeout=FINISH_TIMEOUT_S,
    )
