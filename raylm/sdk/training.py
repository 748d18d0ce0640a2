"""The Python API for training, sweeps and inspecting runs."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.utils.cores import count_cores
from raylm.utils.display import shows_log

if TYPE_CHECKING:
    from types import ModuleType

    from raylm.config.load import Overrides
    from raylm.config.sweep import SweepConfig
    from raylm.config.train import TrainConfig
    from raylm.runs.reports.explain import ExplainedRow
    from raylm.training.callbacks import Callback
    from raylm.training.export import ExportResult
    from raylm.training.planning.plan import Plan
    from raylm.training.replay import Replay
    from raylm.training.result import TrainResult
    from raylm.tuning.results import SweepResult

logger = logging.getLogger(__name__)


@shows_log
def train(
    config: str | Path | Mapping[str, Any] | TrainConfig,
    overrides: Overrides = (),
    *,
    callbacks: Sequence[Callback] = (),
) -> TrainResult:
    """Fine-tunes a model with SFT, preference optimization, RLHF or distillation, depending on `objective.name`.

    Uses the current Ray connection or RAY_ADDRESS, and otherwise starts Ray locally. Workers always run as separate
    processes. `data.train` and `data.eval` also accept a `ray.data.Dataset`, a `datasets.Dataset`, a DataFrame, an
    Arrow table or a list of rows. The run saves a copy so that it can resume (docs/data.md#python-objects).
    A reward, loss, environment or agent can be the function or class itself. Pass it again to resume
    (docs/training.md#functions-as-python-objects).

    Args:
        config: A YAML file, a mapping or a `TrainConfig`.
        overrides: Settings that override `config`, by dotted key: a mapping, or `["key=value"]` as on the
            command line.
        callbacks: Callbacks to add to `training.callbacks` (docs/training.md). Each worker gets a copy.

    Returns:
        The run's metrics, its directory and the exported model's path.

    Raises:
        ConfigError: A setting is unknown or invalid, or conflicts with another.
        DataError: A dataset cannot be read, or too many rows cannot be used.
        ModelError: The model cannot be loaded, or doesn't match the settings.
        RunDirError: `output` cannot be written, or belongs to another run.
        CheckpointError: The checkpoint to resume from is corrupt, or was saved with different settings.
        ClusterError: The cluster cannot be reached, or lacks resources.
        TrainingError: The run cannot continue, for example because the loss is not finite.

    Example:
        result = raylm.train("run.yaml", {"data.train": frame, "training.max_steps": 100})
        print(result.export_dir, result.metrics["train/loss"])
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.objects import load_with_objects
    from raylm.training.callbacks.load import add_callbacks

    loaded = add_callbacks(load_with_objects(TrainConfig, config, overrides), callbacks)
    from raylm.training.run import run_training

    return run_training(loaded)


@shows_log
def plan(
    config: str | Path | Mapping[str, Any] | TrainConfig,
    overrides: Overrides = (),
    *,
    tokens_per_second: float | None = None,
    memory_gib: float | None = None,
) -> Plan:
    """Estimates the steps, tokens, FLOPs, time and memory of a training run, without starting it or reading weights.

    Runs the same checks as `train`, and accepts the same objects. The run directory may already have results.

    Args:
        config: A YAML file, a mapping or a `TrainConfig`.
        overrides: Settings that override `config`, as in `train`.
        tokens_per_second: Measured throughput across all ranks. Without it, the duration is a range.
        memory_gib: Memory per rank in GiB. Default: this machine's.

    Returns:
        The estimates.

    Raises:
        RaylmError: One of `train`'s checks failed.

    Example:
        plan = raylm.plan("run.yaml", memory_gib=24)
        print(plan.steps, plan.fits)
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.copies import copy_temporarily, count_needed_rows
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, config, overrides)
    logger.info("reading the model and the data for the plan")
    from raylm.training.checks.run import check_planned_run

    loaded.check_without_rows(check_planned_run)
    data = loaded.config.data
    with copy_temporarily(loaded, max_rows=count_needed_rows(data.max_rows, data.sample)) as copied:
        resolved = check_planned_run(copied)
        from raylm.training.planning.estimate import plan_training

        return plan_training(
            resolved,
            tokens_per_second=tokens_per_second,
            memory_gib=memory_gib,
        )


@shows_log
def sweep(
    config: str | Path | Mapping[str, Any] | SweepConfig | None = None,
    overrides: Overrides = (),
    *,
    resume: str | Path | None = None,
    retry_failed: bool = False,
) -> SweepResult:
    """Searches for the best hyperparameters with Ray Tune, training one model per trial and keeping the best.

    Args:
        config: A YAML file, a mapping or a `SweepConfig`. Datasets in `base` and `set` can be objects, as in `train`.
            `space`, `search` and `scheduler` accept Ray Tune objects (docs/sweeps.md#using-ray-tune-objects).
        overrides: Settings that override `config`. Training settings apply to all trials.
            With `resume`, they may change the budget.
        resume: Folder of a sweep to continue, instead of `config`.
        retry_failed: With `resume`, also retries failed trials.

    Returns:
        The best trial, and a table of all trials. A failed trial doesn't raise, but is counted in `states`.

    Raises:
        ConfigError: A sweep or trial setting is invalid.
        RunDirError: `output` cannot be written, or belongs to another sweep.
        ClusterError: The cluster cannot be reached, or has no room for a trial.

    Example:
        space = {"optimizer.learning_rate": {"loguniform": [1e-5, 1e-3]}}
        result = raylm.sweep({"base": "run.yaml", "space": space, "budget.trials": 8})
        print(result.settings, result.trials_dataframe)
    """
    from raylm.config.sweep import SweepConfig, qualify_overrides
    from raylm.data.sources.objects import load_with_objects
    from raylm.errors import ConfigError

    overrides = qualify_overrides(overrides)
    if resume is not None:
        from raylm.tuning.run import resume_sweep

        if config is not None:
            raise ConfigError(
                "config", "can't be combined with resume, which uses the saved configuration.", "Use overrides instead."
            )
        return resume_sweep(resume, overrides, retry_failed=retry_failed)
    if retry_failed:
        raise ConfigError(
            "retry_failed", "only applies when resuming a sweep.", "Set resume too, or remove retry_failed."
        )
    if config is None:
        raise ConfigError("sweep", "needs a configuration or a folder to resume.", "Set config or resume.")
    loaded = load_with_objects(SweepConfig, config, overrides)
    from raylm.tuning.run import copy_into_sweep, run_sweep

    source = str(config) if isinstance(config, str | Path) else ""
    with copy_into_sweep(loaded, source) as copied:
        return run_sweep(copied, source)


@shows_log
def export(
    run_dir: str | Path, step: int | str | None = None, *, dtype: str | None = None, trust_remote_code: bool = False
) -> ExportResult:
    """Exports a checkpoint as a model, replacing the run's previous export.

    Args:
        run_dir: The run's folder or URI. The run may still be training.
        step: A number, `last`, or `best` (by `checkpoint.metric`). Default: the run's `export.which`.
        dtype: Overrides the run's `export.dtype`.
        trust_remote_code: Allows the model's own Python code to run. The run's stored setting isn't enough.

    Returns:
        The step and the folders that were written.

    Raises:
        RunDirError: The folder is not a run directory.
        CheckpointError: The run has no checkpoint for this step.

    Example:
        print(raylm.export("runs/mine", "best").export_dir)
    """
    from raylm.runs.checkpoints.layout import find_checkpoint
    from raylm.runs.run_dir import check_run_format
    from raylm.runs.storage import open_existing_run

    with open_existing_run(run_dir) as run:
        # export_run checks this again, but importing it takes seconds, because it imports torch.
        check_run_format(run.store)
        find_checkpoint(run.checkpoints, "last" if step is None else step)
        logger.info("preparing the export")
        from raylm.training.export import export_run

        return export_run(run, step, dtype, trust_remote_code=trust_remote_code)


def explain(
    run_dir: str | Path,
    *,
    step: int | None = None,
    row: str | None = None,
    count: int = 10,
    trust_remote_code: bool = False,
) -> list[ExplainedRow]:
    """Shows the rows a run trained on, with their losses (docs/metrics.md#investigating-a-loss-spike).

    By default, shows the rows that raised the loss most.

    Args:
        run_dir: The run directory.
        step: Show this step's rows.
        row: Show the steps that trained on this row, such as `data.jsonl:57`.
        count: Maximum number of rows. Doesn't apply with `row`.
        trust_remote_code: Allows the model's own Python code to run. The run's stored setting isn't enough.

    Returns:
        One entry per matching row and step.

    Raises:
        RaylmError: The run has no such step or row, or its data has changed.

    Example:
        for row in raylm.explain("runs/mine", step=40):
            print(row.row, row.loss, row.text)
    """
    from raylm.runs.reports.explain import explain_run

    return explain_run(run_dir, step=step, row=row, count=count, trust_remote_code=trust_remote_code)


@shows_log
def replay(run_dir: str | Path, step: int, overrides: Overrides = (), *, trust_remote_code: bool = False) -> Replay:
    """Reruns a training step from the nearest earlier checkpoint and compares its metrics with the original.

    The run directory isn't modified.

    Args:
        run_dir: The run's folder or URI.
        step: The step to rerun, counting from 1.
        overrides: Settings to change, such as `cluster.num_workers=1`.
        trust_remote_code: Allows the run's custom code, such as its model's classes, callbacks and rewards.

    Returns:
        The original and replayed metrics, and what has changed since the run.

    Raises:
        RaylmError: The run has no such step, or the step cannot be repeated.

    Example:
        print(raylm.replay("runs/mine", 40).is_same)
    """
    from raylm.training.replay import replay as replay_step

    return replay_step(run_dir, step, overrides, trust_remote_code=trust_remote_code)


@shows_log
def connect(address: str | None = None, num_cpus: int | None = None) -> AbstractContextManager[ModuleType]:
    """Keeps Ray connected for several calls. Otherwise, each call opens and closes its own connection.

    Args:
        address: `HOST:PORT` of a cluster, or `auto`. Default: RAY_ADDRESS or this job's cluster; otherwise a local one
            is started.
        num_cpus: Logical CPUs for a local cluster. Default: the machine's CPUs, plus one for data loading.

    Returns:
        A context manager that yields the `ray` module.

    Raises:
        ClusterError: The cluster cannot be reached.

    Example:
        with raylm.connect():
            result = raylm.train("run.yaml")
            raylm.evaluate({"model": result.run_dir})
    """

    from raylm.utils.cluster import connect_to_ray

    return connect_to_ray(address, num_cpus=num_cpus or count_cores() + 1)
