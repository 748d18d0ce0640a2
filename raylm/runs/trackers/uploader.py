"""Streams a run's metrics to its experiment trackers.

On the driver, one thread per tracker tails metrics.jsonl. Credentials stay on the driver, a slow tracker never delays a
step, and unsent lines are still in the file. The tradeoff is that a tracker's system metrics describe the driver's
machine, not the workers'.
"""

import logging
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

from raylm.config.metrics import MetricsConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, RaylmError, first_line, suggest_extra
from raylm.runs.metrics import METRICS_FILE, JsonlTail, read_metrics
from raylm.runs.trackers.mlflow import MlflowTracker, resolve_tracking_uri
from raylm.runs.trackers.state import MODEL, RUNNING, read_state, write_state
from raylm.runs.trackers.tensorboard import TensorBoardTracker
from raylm.runs.trackers.wandb import WandbTracker, has_api_key, is_offline
from raylm.storage.urls import redact_secrets
from raylm.utils.formatting import quote_argument

logger = logging.getLogger(__name__)

POLL_S = 1.0
RETRY_S = 60.0
"""Seconds between attempts to reach a tracker after an error."""
CLOSING_S = 60.0
"""Maximum time that a finished run waits for its trackers."""


class Tracker(Protocol):
    """Sends one run to a tracker. All methods may raise any error; the caller retries later."""

    run_id: str

    def __init__(self, config: TrainConfig, run_dir: Path, run_id: str | None) -> None:
        """Continues the run `run_id` of the tracker if it exists, otherwise creates a run."""

    def write(self, lines: Sequence[dict[str, Any]]) -> None:
        """Sends lines of metrics.jsonl, in ascending order of steps."""

    def close(self, status: str) -> None:
        """Ends the run as `finished`, `stopped` or `failed`."""


TRACKERS: dict[str, type[Tracker]] = {
    "tensorboard": TensorBoardTracker,
    "wandb": WandbTracker,
    "mlflow": MlflowTracker,
}
"""Name in `metrics.report_to` -> class. A class imports its client when it is instantiated."""


def check_trackers(config: MetricsConfig) -> None:
    """Raises ConfigError if the package of a tracker is not installed, or if W&B has no API key."""
    packages: list[str] = [*config.report_to]
    if "mlflow" in packages and not re.match(r"https?://|databricks", resolve_tracking_uri(config) or ""):
        packages += ["sqlalchemy", "alembic"]  # MLflow's client needs them to write a database
    for name in packages:
        if find_spec(name) is None:
            raise ConfigError("metrics.report_to", f"{name} is not installed.", suggest_extra("tracking"))
    if "wandb" in config.report_to and not is_offline(config.wandb) and not has_api_key():
        remedy = "Set WANDB_API_KEY, run `wandb login`, or set metrics.wandb.mode=offline."
        raise ConfigError("metrics.report_to", "wandb has no API key.", remedy)


@contextmanager
def send_metrics(config: TrainConfig, run_dir: Path) -> Iterator[Callable[[str], None]]:
    """Sends metrics to the trackers in `metrics.report_to` while the block runs.

    Yields a function that takes the run's status, if a successful block shouldn't count as `finished`.
    """
    uploaders = start_uploaders(config, run_dir)
    statuses = ["finished"]
    status = "failed"
    try:
        yield statuses.append
        status = statuses[-1]
    finally:
        for uploader in uploaders:
            uploader.end(status)
        join_uploaders(uploaders)


def has_unsent_metrics(config: TrainConfig, run_dir: Path) -> bool:
    """Returns whether a tracker in `metrics.report_to` lacks some of a run's metrics, or the model it should get."""
    last_steps = {name: line["step"] for line in read_metrics(run_dir) for name in line if name not in ("step", "time")}
    for tracker_name in config.metrics.report_to:
        sent = read_state(tracker_name, config.metrics, run_dir)["sent"]
        wants_model = config.metrics.log_model and config.export.enabled and tracker_name != "tensorboard"
        if (wants_model and MODEL not in sent) or any(sent.get(name, -1) < step for name, step in last_steps.items()):
            return True
    return False


def start_uploaders(config: TrainConfig, run_dir: Path) -> list["Uploader"]:
    """Starts one thread per tracker in `metrics.report_to`. Each sends metrics until `Uploader.end` is called."""
    return [Uploader(name, config, run_dir) for name in config.metrics.report_to]


def join_uploaders(uploaders: Sequence["Uploader"]) -> None:
    """Waits up to CLOSING_S for the uploads to finish, and warns about trackers that are missing metrics."""
    deadline = time.monotonic() + CLOSING_S
    for uploader in uploaders:
        uploader.join(max(0.0, deadline - time.monotonic()))
        if uploader.is_alive() or uploader.problem:
            effect = f"To send them, continue the run with output={quote_argument(uploader.run_dir)} resume=auto"
            logger.warning(
                "metrics.report_to: %s is missing metrics from %s. %s", uploader.tracker_name, uploader.run_dir, effect
            )


def describe_failure(error: Exception) -> str:
    """Returns a tracker's error in one line, without credentials."""
    text = str(error) if isinstance(error, RaylmError) else f"{type(error).__name__}: {first_line(error)}"
    return redact_secrets(text)[:300]


class Uploader(threading.Thread):
    """A thread that sends one run to one tracker.

    A file in `output`/tracking has the tracker's id of the run and the last step sent for each metric. So a resumed
    run continues the same run in the tracker, and repeated steps are not sent twice.
    """

    def __init__(self, tracker_name: str, config: TrainConfig, run_dir: Path) -> None:
        super().__init__(name=f"raylm-{tracker_name}", daemon=True)
        self.tracker_name = tracker_name
        self.run_dir = run_dir
        self._config = config
        self.problem = ""
        """The error of the last attempt to send; empty if it succeeded."""
        self._tracker: Tracker | None = None
        self._ended = threading.Event()
        self._status = ""
        self._state = read_state(tracker_name, config.metrics, run_dir)
        self.start()

    def end(self, status: str) -> None:
        """Asks the thread to send the remaining lines, close the run in the tracker with `status`, and end."""
        self._status = status
        self._ended.set()

    def run(self) -> None:
        """Sends new lines until `end` is called. Lines that could not be sent are retried with the next ones."""
        tail = JsonlTail(self.run_dir / METRICS_FILE, from_start=True)
        lines = list[dict[str, Any]]()
        delay_s = POLL_S
        is_ending = False
        while not is_ending:
            is_ending = self._ended.wait(delay_s)
            lines += tail.read()
            try:
                self._send(lines)
                if is_ending and self._tracker:
                    self._tracker.close(self._status)
                    self._state["status"] = self._status
                    self._save(self._state["sent"])
                delay_s = POLL_S
                lines = []
                self.problem = ""
            except Exception as error:  # whatever a tracker's client raises
                if not self.problem:
                    self.problem = describe_failure(error)
                    effect = "Training continues; missing metrics will be sent when the tracker recovers"
                    logger.warning("metrics.report_to: %s failed: %s. %s", self.tracker_name, self.problem, effect)
                delay_s = RETRY_S

    def _send(self, lines: Sequence[dict[str, Any]]) -> None:
        """Sends lines, without metrics that were already sent: lines repeat steps if workers have restarted."""
        if not lines:
            return
        if self._tracker is None:
            self._tracker = TRACKERS[self.tracker_name](self._config, self.run_dir, self._state["run_id"])
            if self._tracker.run_id != self._state["run_id"]:
                self._state["run_id"] = self._tracker.run_id
                self._state["sent"] = {}
            self._state["status"] = RUNNING
            self._save(self._state["sent"])
        newest = dict(self._state["sent"])
        unsent = []
        for line in lines:
            stamp = {"step": line["step"], "time": line["time"]}
            metrics = {
                name: value for name, value in line.items() if name not in stamp and line["step"] > newest.get(name, -1)
            }
            newest |= dict.fromkeys(metrics, line["step"])
            if metrics:
                unsent.append(stamp | metrics)
        if unsent:
            self._tracker.write(unsent)
            self._save(newest)

    def _save(self, sent: dict[str, int]) -> None:
        self._state["sent"] = sent
        write_state(self.tracker_name, self._state, self.run_dir)
