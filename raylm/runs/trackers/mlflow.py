"""Sends metrics, verdicts and models to an MLflow server, or to an MLflow database in the run directory."""

import json
import logging
import os
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, ClassVar

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import flatten_settings
from raylm.config.metrics import MetricsConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.mlflow_model import write_model_files
from raylm.runs.trackers.state import require_own_folder
from raylm.storage.urls import hide_secrets

if TYPE_CHECKING:
    from mlflow import MlflowClient

MAX_METRICS = 1000
"""MLflow's limit of metrics per request."""
MAX_PARAMETERS = 100
"""MLflow's limit of parameters, or tags, per request."""
MAX_LENGTH = 6000
"""MLflow's limit of characters per parameter."""
_STATUSES = {"finished": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}
_DATABASE = "mlflow.db"
_ARTIFACTS = "mlflow-artifacts"
_TIMEOUT_VARIABLE = "MLFLOW_HTTP_REQUEST_TIMEOUT"
_TIMEOUT_S = "15"
_UPLOAD_TIMEOUT_S = "600"


def resolve_tracking_uri(config: MetricsConfig) -> str | None:
    """Returns the URI of the MLflow server. None: a database in the run directory."""
    return config.mlflow.tracking_uri or os.environ.get("MLFLOW_TRACKING_URI") or None


class MlflowTracker:
    """The `Tracker` (uploader.py) for MLflow. Uses MlflowClient, so the active MLflow run of the process does not
    change."""

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        server_uri = resolve_tracking_uri(config.metrics)
        self._client = _connect(server_uri or f"sqlite:///{run_dir / _DATABASE}")
        from mlflow.exceptions import MlflowException

        self.run_id = run_id or ""
        if run_id:
            try:
                self._client.update_run(run_id, status="RUNNING")
            except MlflowException as error:
                if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                    raise
                self.run_id = ""
        if not self.run_id:
            artifacts = None if server_uri else (run_dir / _ARTIFACTS).as_uri()
            self._create_run(config, run_dir, artifacts)

    def _create_run(self, config: TrainConfig, run_dir: Path, artifacts: str | None) -> None:
        from mlflow.entities import Param
        from mlflow.exceptions import MlflowException

        metrics_config = config.metrics
        try:
            self._client.create_experiment(metrics_config.project, artifact_location=artifacts)
        except MlflowException:
            if not self._client.get_experiment_by_name(metrics_config.project):
                raise
        experiment = self._client.get_experiment_by_name(metrics_config.project)
        tags = {name: value or "true" for name, _, value in (tag.partition("=") for tag in metrics_config.tags)}
        if metrics_config.group:
            tags["group"] = metrics_config.group
        name = metrics_config.run_name or run_dir.name
        self.run_id = self._client.create_run(experiment.experiment_id, run_name=name, tags=tags).info.run_id
        settings = make_job_paths_relative(hide_secrets(flatten_settings(config))).items()
        texts = {key: value if isinstance(value, str) else json.dumps(value) for key, value in settings}
        parameters = [Param(key, text[:MAX_LENGTH]) for key, text in texts.items()]
        for start in range(0, len(parameters), MAX_PARAMETERS):
            self._client.log_batch(self.run_id, params=parameters[start : start + MAX_PARAMETERS])

    def write(self, lines: Sequence[dict[str, Any]]) -> None:
        """Logs lines of metrics.jsonl with their original times."""
        from mlflow.entities import Metric

        metrics = [
            Metric(name, float(value), round(line["time"] * 1000), line["step"])
            for line in lines
            for name, value in line.items()
            if name not in ("step", "time")
        ]
        for start in range(0, len(metrics), MAX_METRICS):
            self._client.log_batch(self.run_id, metrics=metrics[start : start + MAX_METRICS])

    def close(self, status: str) -> None:
        """Ends the run with the matching MLflow status."""
        self._client.set_terminated(self.run_id, _STATUSES[status])


class MlflowEntry:
    """The `Entry` (results.py) for MLflow. Numbers become metrics, and verdicts become tags."""

    VARIABLE: ClassVar[str] = "MLFLOW_TRACKING_URI"

    def __init__(self, config: MetricsConfig, run: RunDir, run_id: str, destination: str | None) -> None:
        self._run_id = run_id
        self._folder: Path | None = None
        if destination is None:
            database = run.path / _DATABASE
            if database.is_symlink() or not (run.store / _DATABASE).is_file():
                raise ConfigError(self.VARIABLE, "isn't set.", "Set it to the server that tracked the run.")
            self._folder = require_own_folder(run)
            destination = f"sqlite:///{database}"
        self._client = _connect(destination)

    def add_results(self, values: Mapping[str, float | str], step: int) -> None:
        """Logs the values without changing the run's status."""
        from mlflow.entities import Metric, RunTag

        now_ms = round(time.time() * 1000)
        pairs = list(values.items())
        for start in range(0, len(pairs), MAX_PARAMETERS):
            batch = pairs[start : start + MAX_PARAMETERS]
            metrics = [Metric(name, value, now_ms, step) for name, value in batch if not isinstance(value, str)]
            tags = [RunTag(name, value) for name, value in batch if isinstance(value, str)]
            self._client.log_batch(self._run_id, metrics=metrics, tags=tags)

    def add_model(self, files: Mapping[str, Path], step: int) -> None:
        """Logs the files as the model `model/step-N`."""
        if self._folder:  # the database says where artifacts go, and it may be a stranger's
            artifacts = self._folder / _ARTIFACTS
            expected = (artifacts / self._run_id / "artifacts").as_uri()
            has_links = any(path.is_symlink() for path in (artifacts, *artifacts.rglob("*")))
            if has_links or self._client.get_run(self._run_id).info.artifact_uri != expected:
                raise ConfigError(str(self._folder / _DATABASE), "keeps its artifacts outside the run directory.")
        path = f"model/step-{step}"
        with _wait_for_uploads(), tempfile.TemporaryDirectory() as scratch:
            for name, file in files.items():
                self._client.log_artifact(self._run_id, str(file), str(PurePosixPath(path, name).parent))
            # Last, so that an incomplete upload can't be registered.
            write_model_files(files["config.json"].parent, Path(scratch), run_id=self._run_id, artifact_path=path)
            self._client.log_artifacts(self._run_id, scratch, path)


def _connect(uri: str) -> "MlflowClient":
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    # Uploader retries. MLflow's default timeout of 120 s with 7 retries would hide a failure for minutes.
    os.environ.setdefault(_TIMEOUT_VARIABLE, _TIMEOUT_S)
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")
    from mlflow import MlflowClient

    for noisy in ("mlflow", "alembic", "urllib3.connectionpool"):  # after the import, which sets their levels
        logging.getLogger(noisy).setLevel(logging.ERROR)
    return MlflowClient(tracking_uri=uri, registry_uri=uri)


@contextmanager
def _wait_for_uploads() -> Iterator[None]:
    """Extends raylm's short timeout, since a server only answers once it has copied a file to its own storage."""
    timeout_s = os.environ[_TIMEOUT_VARIABLE]
    if timeout_s == _TIMEOUT_S:
        os.environ[_TIMEOUT_VARIABLE] = _UPLOAD_TIMEOUT_S
    try:
        yield
    finally:
        os.environ[_TIMEOUT_VARIABLE] = timeout_s
