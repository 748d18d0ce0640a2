"""Turns a run's settings into what config.yaml and its attempts store."""

import json
from copy import deepcopy
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.config.base import Mark
from raylm.config.names import list_marked
from raylm.config.train import TrainConfig
from raylm.runs.attempts import ATTEMPTS_FILE, read_attempts
from raylm.runs.parents import use_originals
from raylm.runs.run_dir import RunDir, locate_working_copies
from raylm.runs.settings import add_defaults
from raylm.storage.paths import write_file
from raylm.storage.urls import hide_secrets
from raylm.stored.changes import FORMAT
from raylm.stored.edits import find_key


def dump_used_settings(config: TrainConfig) -> dict[str, Any]:
    """Returns `Attempt.settings`."""
    return add_defaults(dump_stored_settings(config), config)


def record_locations(run: RunDir, config: TrainConfig) -> None:
    """Records where a finished run's inputs are now, if they've moved. The caller has checked their content."""
    *earlier, last = read_attempts(run.store)
    settings = deepcopy(last.settings)
    current = dump_stored_settings(config)
    for key in list_marked(TrainConfig, Mark.MODEL | Mark.PATH | Mark.YAML | Mark.DATASET):
        for (old, name), (new, _) in zip(find_key(settings, key), find_key(current, key), strict=False):
            if "/" in str(old[name]) and "/" in str(new[name]):  # not a preset or `auto`
                old[name] = new[name]
    if settings != last.settings:
        attempts = [*earlier, replace(last, settings=settings, format=FORMAT)]
        for place in {run.store, run.path}:
            write_file(place / ATTEMPTS_FILE, "".join(f"{json.dumps(asdict(one))}\n" for one in attempts).encode())


def dump_stored_settings(config: TrainConfig) -> dict[str, Any]:
    """Returns config.yaml's settings, without secrets, the job's temporary folder or one-off switches. If the switches
    were kept, training from the run's config.yaml would overwrite its results."""
    config = use_originals(config, Path(config.run.output))
    settings: dict[str, Any] = make_job_paths_relative(hide_secrets(config.model_dump(mode="json")))
    if uri := config.run.storage_uri:  # the working copy's path varies by machine
        settings["run"]["output"] = config.run.output.removeprefix(f"{locate_working_copies(uri)}/")
    settings["run"]["overwrite"] = False
    settings["training"]["resume"] = None
    return settings
