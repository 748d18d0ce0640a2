"""Sends metrics to an MLflow server, or writes them to an MLflow database in the run directory."""

import json
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import flatten_settings
from raylm.config.metrics import MetricsConfig
from raylm.config.train import TrainConfig
from raylm.storage.urls import hide_secrets

MAX_METRICS = 1000
"""MLflow's limit of metrics per request."""
MAX_PARAMETERS = 100
"""MLflow's limit of parameters per request."""
MAX_LENGTH = 6000
"""MLflow's limit of characters per parameter."""
_STATUSES = {"finished": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}


def resolve_tracking_uri(config: MetricsConfig) -> str | None:
    """Returns the URI of the MLflow server. None: a database in the run directory."""
    return config.mlflow.tracking_uri or os.environ.get("MLFLOW_TRACKING_URI") or None


class MlflowTracker:
    """The `Tracker` (uploader.py) for MLflow. Uses MlflowClient, so the active MLflow run of the process does not
    change."""

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        # Uploader retries. MLflow's default timeout of 120 s with 7 retries would hide a failure for minutes.
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_TIMEOUT", "15")
        os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")
        from mlflow import MlflowClient
        from mlflow.exceptions import MlflowException

        for noisy in ("mlflow", "alembic", "urllib3.connectionpool"):  # after the import, which sets their levels
            logging.getLogger(noisy).setLevel(logging.ERROR)
        server_uri = resolve_tracking_uri(config.metrics)
        uri = server_uri or f"sqlite:///{run_dir / 'mlflow.db'}"
        self._client = MlflowClient(tracking_uri=uri, registry_uri=uri)
        self.run_id = run_id or ""
        if run_id:
            try:
                self._client.update_run(run_id, status="RUNNING")
            except MlflowException as error:
                if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                    raise
                self.run_id = ""
        if not self.run_id:
            artifacts = None if server_uri else (run_dir / "mlflow-artifacts").as_uri()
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
