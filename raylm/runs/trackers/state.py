"""Records a run's entry in each tracker, and what has been sent to it, in `output`/tracking."""

import json
import os
from contextlib import suppress
from pathlib import Path

from typing_extensions import TypedDict  # pydantic needs this one before Python 3.12

from raylm.config.metrics import MetricsConfig
from raylm.errors import ConfigError
from raylm.runs.run_dir import RunDir
from raylm.storage.files import write_atomically
from raylm.stored.reader import Stored

FOLDER = "tracking"
RUNNING = "running"
MODEL = "exported model"
"""The name in `sent` for the run's export."""


class TrackerState(TypedDict):
    """What a tracker has been sent: each metric's last step. `run_id` is only valid in `place`."""

    place: list[str | None]
    run_id: str | None
    sent: dict[str, int]
    status: str
    """`running`, or what training closed the entry with: `finished`, `stopped` or `failed`."""


_STATE = Stored("tracker", TrackerState)


def get_destination(tracker_name: str, config: MetricsConfig) -> str | None:
    """Returns the MLflow server or W&B entity in the settings. None leaves it to the environment."""
    return {"wandb": config.wandb.entity, "mlflow": config.mlflow.tracking_uri}.get(tracker_name)


def read_state(tracker_name: str, config: MetricsConfig, run_dir: Path) -> TrackerState:
    """Returns a tracker's state, which is empty if the project or the destination has changed."""
    place = [config.project, get_destination(tracker_name, config)]
    with suppress(OSError, ValueError):  # the first attempt, or a file that a full disk has damaged
        stored = _STATE.read(run_dir / FOLDER / f"{tracker_name}.json")
        if stored["place"] == place:
            return stored
    return {"place": place, "run_id": None, "sent": {}, "status": RUNNING}


def write_state(tracker_name: str, state: TrackerState, run_dir: Path) -> None:
    """Replaces a tracker's state."""
    (run_dir / FOLDER).mkdir(exist_ok=True)
    write_atomically(run_dir / FOLDER / f"{tracker_name}.json", json.dumps(state))


def require_own_folder(run: RunDir) -> Path:
    """Returns the folder for a tracker that has no server. Raises ConfigError for a bucket or another user's run."""
    if run.uri or run.path.stat().st_uid != os.geteuid():
        raise ConfigError(str(run.store), "is tracked without a server, which only works in a folder of your own.")
    return run.path
