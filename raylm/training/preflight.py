"""Runs the checks that need neither Ray nor weights, without starting a run."""

import tempfile
import uuid
from dataclasses import replace
from pathlib import Path

from raylm.cluster.connection import check_address
from raylm.config.train import TrainConfig
from raylm.runs.opening import check_run_dir
from raylm.runs.trackers.uploader import check_trackers
from raylm.training.resolve import ResolvedRun, resolve, resolve_with_tokenizer
from raylm.utils.display import is_ray_job


def check_run(config: TrainConfig) -> ResolvedRun:
    """Resolves a configuration, and runs all checks that need neither Ray nor weights.

    Raises:
        RaylmError: A check finds a problem with the settings, output location, model or data.
    """
    check_destination(config)
    return resolve_with_tokenizer(resolve(config))


def check_destination(config: TrainConfig) -> None:
    """Raises RaylmError if the cluster or a tracker can't be used, or if the run may not use its directory."""
    check_address(config.cluster.address)
    check_trackers(config.metrics)
    check_run_dir(config)


def check_planned_run(config: TrainConfig) -> ResolvedRun:
    """Like `check_run`, but for `raylm plan`: needs no cluster, and accepts existing results in the run directory and
    model folders without weights."""
    if is_ray_job() and not config.run.storage_path and not Path(config.run.output).expanduser().is_absolute():
        # Training would lose its results with the job's folder, but a plan writes nothing.
        unused = Path(tempfile.gettempdir(), uuid.uuid4().hex)
        config = config.replace({"run.output": str(unused)})
    check_trackers(config.metrics)
    check_run_dir(config.replace({"run.overwrite": True}))
    resolved = resolve_with_tokenizer(resolve(config, needs_weights=False))
    # The cache stays on this machine, which may be a laptop that can't write to `storage_path`.
    return replace(resolved, shares_cache=False)
