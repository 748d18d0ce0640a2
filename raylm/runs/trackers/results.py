"""Adds a run's exported model and its evaluations to the entries that training created in MLflow and W&B.

A run directory may be a stranger's, so its stored settings only say which entry is meant. The server or team always
comes from the user's own settings or environment, and no entry is ever created. A failure is only a warning.
"""

import logging
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, Protocol

from raylm.config.metrics import MetricsConfig
from raylm.errors import ConfigError
from raylm.models.files.folder import list_code_files, list_model_files
from raylm.models.files.opened import open_model
from raylm.runs.attempts import read_attempts
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.mlflow import MlflowEntry
from raylm.runs.trackers.state import MODEL, get_destination, read_state, write_state
from raylm.runs.trackers.uploader import describe_failure
from raylm.runs.trackers.wandb import WandbEntry
from raylm.storage.paths import to_location
from raylm.utils.formatting import format_command

logger = logging.getLogger(__name__)


class Entry(Protocol):
    """A run's existing entry in a tracker. All methods may raise any error."""

    VARIABLE: ClassVar[str]
    """The environment variable that chooses the server or team."""

    def __init__(self, config: MetricsConfig, run: RunDir, run_id: str, destination: str | None) -> None:
        """Uses the server or team in `destination`, never the one in `config`."""

    def add_results(self, values: Mapping[str, float | str], step: int) -> None:
        """Adds scores and verdicts for the model of a step."""

    def add_model(self, files: Mapping[str, Path], step: int) -> None:
        """Uploads a model, given its files by their names in its folder."""


ENTRIES: dict[str, type[Entry]] = {"wandb": WandbEntry, "mlflow": MlflowEntry}


def send_results(run: RunDir, values: Mapping[str, float | str], step: int) -> None:
    """Sends an evaluation's scores and verdicts to the trackers in a run's stored `metrics.report_to`."""
    config = _read_stored_config(run)
    for name in _list_trackers(config):
        try:
            _open_entry(name, config, run, is_own_config=False).add_results(values, step)
            logger.info("sent the results to %s", name)
        except Exception as error:  # whatever a tracker's client raises
            logger.warning("The results weren't sent to %s: %s", name, describe_failure(error))


def send_model(run: RunDir, step: int, own_config: MetricsConfig | None = None) -> None:
    """Uploads a run's export to its trackers, if `metrics.log_model` is set.

    Args:
        own_config: The settings that the user gave this command. By default, the run's stored ones apply.
    """
    config = own_config or _read_stored_config(run)
    if not config.log_model:
        return
    for name in _list_trackers(config):
        try:
            entry = _open_entry(name, config, run, is_own_config=own_config is not None)
            logger.info("uploading the model to %s", name)
            entry.add_model(_list_export_files(run), step)
            state = read_state(name, config, run.path)
            state["sent"][MODEL] = step
            write_state(name, state, run.path)
        except Exception as error:  # whatever a tracker's client raises
            retry = format_command(["raylm", "export", str(run.store)])
            logger.warning("The model wasn't sent to %s (`%s` tries again): %s", name, retry, describe_failure(error))


def _read_stored_config(run: RunDir) -> MetricsConfig:
    attempts = read_attempts(run.store)
    return attempts[-1].load_config().metrics if attempts else MetricsConfig()


def _list_trackers(config: MetricsConfig) -> list[str]:
    return [name for name in config.report_to if name in ENTRIES]


def _open_entry(name: str, config: MetricsConfig, run: RunDir, *, is_own_config: bool) -> Entry:
    entry_class = ENTRIES[name]
    run_id = read_state(name, config, run.path)["run_id"]
    if run_id is None:
        raise ConfigError(str(run.store), "has no entry there yet.", "To create it, train again with resume=auto.")
    if not re.fullmatch(r"\w+", run_id):  # clients put it into paths and URLs
        raise ConfigError(str(run.store), "has an invalid ID for its entry.")
    configured = get_destination(name, config)
    chosen = os.environ.get(entry_class.VARIABLE) or None
    if is_own_config:
        chosen = configured or chosen
    elif configured and not chosen:
        remedy = f"If that's yours, set {entry_class.VARIABLE} to it."
        raise ConfigError(str(run.store), f"names {configured!r}, but a run can't choose where data goes.", remedy)
    return entry_class(config, run, run_id, chosen)


def _list_export_files(run: RunDir) -> dict[str, Path]:
    """Returns the files that raylm exported, without any that the user has put beside them."""
    folder = open_model(to_location(run.store / run.export.name)).fetch(weights=True)
    paths = [*list_model_files(folder), *list_code_files(folder)]
    files = [file for path in paths for file in (path, *path.glob("*")) if file.is_file()]
    return {file.relative_to(folder).as_posix(): file for file in files}
