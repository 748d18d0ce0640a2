"""The Python API for training, sweeps and inspecting runs."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from raylm.sdk.calls import api_function, shows_log
from raylm.sdk.keywords import DEFAULT, Auto, Data, Model, Reward, Source, drop_defaults
from raylm.utils.cores import count_cores

if TYPE_CHECKING:
    from types import ModuleType

    from raylm.config.load import Overrides
    from raylm.config.sweep import SweepConfig
    from raylm.config.train import TrainConfig
    from raylm.exporting.checkpoint import ExportResult
    from raylm.reports.explain import ExplainedRow
    from raylm.training.callbacks import Callback
    from raylm.training.planning.plan import Plan
    from raylm.training.result import TrainResult
    from raylm.tuning.results import SweepResult

logger = logging.getLogger(__name__)


@api_function
def train(
    config: Source | TrainConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    data: Data = DEFAULT,
    output: str | Path = DEFAULT,
    method: Literal["lora", "qlora", "lisa", "full", "trainable_tokens"] = DEFAULT,
    objective: str | Mapping[str, Any] = DEFAULT,
    rewards: Reward | Sequence[Reward] = DEFAULT,
    num_epochs: float | Auto | None = DEFAULT,
    max_steps: int | None = DEFAULT,
    learning_rate: float | Auto = DEFAULT,
    global_batch_size: int | Auto = DEFAULT,
    max_seq_len: int | Auto = DEFAULT,
    system: str | None = DEFAULT,
    eval_ratio: float | Auto | None = DEFAULT,
    num_workers: int | tuple[int, int] | Literal["auto"] = DEFAULT,
    resume: bool | str | Path | None = DEFAULT,
    callbacks: Callback | Sequence[Callback] = (),
    **settings: Any,
) -> TrainResult:
    """Fine-tunes a model with SFT, preference optimization, RLHF or distillation, depending on `objective.name`.

    Uses the current Ray connection or a running cluster, and otherwise starts Ray locally. Workers always run as
    separate processes. `data` and `eval` also accept a `ray.data.Dataset`, a `datasets.Dataset`, a DataFrame, an
    Arrow table or a list of rows. The run saves a snapshot so that it can resume (docs/data.md#python-objects).
    A reward, loss, environment or agent can be the function or class itself. Pass it again to resume
    (docs/training.md#functions-as-python-objects).

    Ctrl-C saves a checkpoint and then raises `KeyboardInterrupt`. SIGTERM does the same with `SystemExit(143)`.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `TrainConfig`.
        overrides: More settings, for dotted keys: a mapping, or `["key=value"]` as on the command line.
        model: Hub ID, folder, URI or run.
        data: A file, folder, `hf://ORG/NAME`, DataFrame, dataset or list of rows.
        output: The run's folder. Default: a new one in runs/, named after the model and data.
        method: What to train. Default: `lora`.
        objective: `sft` (the default), `dpo`, `kto`, `reward`, `grpo` and so on, or the whole section.
        rewards: For online RL, a function, `file.py:name`, reward model or list of them, like TRL's `reward_funcs`.
        num_epochs: Passes over the data. Default: 1 to 5, depending on its size.
        max_steps: Number of optimizer steps, instead of epochs.
        learning_rate: Peak learning rate. Default: chosen for the method, objective and model.
        global_batch_size: Examples per step, across all workers. Default: grows with the data.
        max_seq_len: Maximum tokens per example. Default: what the rows need, up to the model's context.
        system: System prompt for conversations that have none. The export keeps it as its default.
        eval_ratio: Fraction of the data to hold out for validation, such as 0.1.
        num_workers: Number of workers, one per GPU. Default: as many as the model and the data call for.
        resume: `auto` continues the run in `output` if there is one. Or a checkpoint's path.
        callbacks: Callbacks to add to `training.callbacks` (docs/training.md). Each worker gets a copy.
        settings: Any other setting (docs/configuration.md#raylm-train).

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
        run = raylm.train(model="Qwen/Qwen3-0.6B", data=frame, method="lisa", num_epochs=2)
        print(run.export_dir, run.metrics["train/loss"])
    """
    from raylm.config.train import TrainConfig
    from raylm.data.snapshots.objects import load_with_objects
    from raylm.training.callbacks import add_callbacks

    keywords = drop_defaults(
        model=model,
        data=data,
        output=output,
        method=method,
        objective=objective,
        rewards=rewards,
        num_epochs=num_epochs,
        max_steps=max_steps,
        learning_rate=learning_rate,
        global_batch_size=global_batch_size,
        max_seq_len=max_seq_len,
        system=system,
        eval_ratio=eval_ratio,
        num_workers=num_workers,
        resume=resume,
        **settings,
    )
    loaded = add_callbacks(load_with_objects(TrainConfig, config, overrides, keywords), callbacks)
    from raylm.training.run import run_training

    result = run_training(loaded)
    _exit_if_interrupted(result)
    return result


@api_function
def plan(
    config: Source | TrainConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    data: Data = DEFAULT,
    method: Literal["lora", "qlora", "lisa", "full", "trainable_tokens"] = DEFAULT,
    max_seq_len: int | Auto = DEFAULT,
    num_workers: int | tuple[int, int] | Literal["auto"] = DEFAULT,
    tokens_per_second: float | None = None,
    memory_gib: float | None = None,
    **settings: Any,
) -> Plan:
    """Estimates the steps, tokens, FLOPs, time and memory of a training run, without starting it or reading weights.

    Runs the same checks as `train`, and accepts the same objects. The run directory may already have results.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `TrainConfig`.
        overrides: More settings, as in `train`.
        model: Hub ID, folder, URI or run.
        data: A file, folder, `hf://ORG/NAME`, DataFrame, dataset or list of rows.
        method: What to train. Default: `lora`.
        max_seq_len: Maximum tokens per example. Default: what the rows need, up to the model's context.
        num_workers: Number of workers, one per GPU. Default: as many as the model and the data call for.
        tokens_per_second: Measured throughput across all ranks. Without it, the duration is a range.
        memory_gib: Memory per rank in GiB. Default: what the workers' devices have.
        settings: Any other setting (docs/configuration.md#raylm-train).

    Returns:
        The estimates.

    Raises:
        RaylmError: One of `train`'s checks failed.

    Example:
        plan = raylm.plan("Qwen/Qwen3-8B", data="chats.jsonl", memory_gib=24)
        print(plan.steps, plan.fits)
    """
    from raylm.config.train import TrainConfig
    from raylm.data.snapshots.folders import count_needed_rows, snapshot_temporarily
    from raylm.data.snapshots.objects import load_with_objects

    keywords = drop_defaults(
        model=model, data=data, method=method, max_seq_len=max_seq_len, num_workers=num_workers, **settings
    )
    loaded = load_with_objects(TrainConfig, config, overrides, keywords)
    logger.info("reading the model and the data for the plan")
    from raylm.models.files.opened import hold_models
    from raylm.training.preflight import check_planned_run

    loaded.check_without_rows(check_planned_run)
    data = loaded.config.data
    with hold_models(), snapshot_temporarily(loaded, max_rows=count_needed_rows(data.max_rows, data.sample)) as saved:
        resolved = check_planned_run(saved)
        from raylm.training.planning.estimate import plan_training

        return plan_training(
            resolved,
            tokens_per_second=tokens_per_second,
            memory_gib=memory_gib,
        )


@api_function
def sweep(
    config: Source | SweepConfig = None,
    overrides: Overrides = (),
    *,
    model: Model = DEFAULT,
    data: Data = DEFAULT,
    output: str | Path = DEFAULT,
    base: str | Path | Mapping[str, Any] = DEFAULT,
    space: Mapping[str, Any] = DEFAULT,
    trials: int | None = DEFAULT,
    metric: str | None = DEFAULT,
    search: Any = DEFAULT,
    scheduler: Any = DEFAULT,
    resume: bool | Model | None = None,
    retry_failed: bool = False,
    **settings: Any,
) -> SweepResult:
    """Searches for the best hyperparameters with Ray Tune, training one model per trial and keeping the best.

    Takes the same arguments as `train`, and by default finds the learning rate. To compare other settings too, pass a
    list of values, as in `optimizer=["adamw", "lion"]`.

    Ctrl-C saves a checkpoint and then raises `KeyboardInterrupt`. SIGTERM does the same with `SystemExit(143)`.

    Args:
        config: A model, as with `model`. Or settings: a YAML file, a mapping or a `SweepConfig`.
        overrides: More settings, as in `train`. Training settings apply to all trials.
        model: Hub ID, folder, URI or run.
        data: A file, folder, `hf://ORG/NAME`, DataFrame, dataset or list of rows.
        output: The sweep's folder. Default: a new one, such as runs/sweep.
        base: Training settings that all trials share: a YAML file or a mapping.
        space: Setting -> the values to try, also as Ray Tune distributions (docs/sweeps.md).
        trials: Maximum number of trials.
        metric: Ranks the trials. Default: `eval/loss`, on held-out rows if there's no validation set.
        search: `walk`, `grid`, `random`, `optuna`, or a Ray Tune searcher. Default: whichever suits the space.
        scheduler: `asha` or a Ray Tune scheduler, to stop unpromising trials early.
        resume: `auto` continues the sweep in `output` if there is one. A sweep's folder continues it with its saved
            settings, instead of `config`. Either way, the budget may change.
        retry_failed: With `resume`, also retries failed trials.
        settings: Any other setting (docs/configuration.md#raylm-sweep).

    Returns:
        The best trial, and a table of all trials. A failed trial doesn't raise, but is counted in `states`.

    Raises:
        ConfigError: A sweep or trial setting is invalid.
        RunDirError: `output` belongs to another sweep, or its disk or bucket fails. After that, the sweep can resume.
        ClusterError: The cluster cannot be reached, or has no room for a trial.

    Example:
        result = raylm.sweep("Qwen/Qwen3-0.6B", data="chats.jsonl")
        print(result.settings, result.trials_dataframe)
    """
    keywords = drop_defaults(
        model=model,
        data=data,
        output=output,
        base=base,
        space=space,
        trials=trials,
        metric=metric,
        search=search,
        scheduler=scheduler,
        **settings,
    )
    result = start_or_resume_sweep(config, overrides, keywords, resume=resume, retry_failed=retry_failed)
    _exit_if_interrupted(result)
    return result


def start_or_resume_sweep(
    config: Source | SweepConfig,
    overrides: Overrides,
    keywords: Mapping[str, Any],
    *,
    resume: bool | Model | None,
    retry_failed: bool,
) -> SweepResult:
    """Runs `sweep`, but also returns its result after a signal, so that the command can print it."""
    from raylm.cluster.launchers import check_launcher
    from raylm.config.base import read_resume
    from raylm.config.load import is_yaml_file
    from raylm.config.sweep import SweepConfig
    from raylm.data.snapshots.objects import load_with_objects
    from raylm.errors import ConfigError

    check_launcher()
    resume = read_resume(resume)
    if retry_failed and not resume:
        raise ConfigError(
            "retry_failed", "only applies when resuming a sweep.", "Set resume too, or remove retry_failed."
        )
    logger.info("preparing the sweep")
    if isinstance(resume, str | os.PathLike) and resume != "auto":
        if config is not None:
            problem = "can't be combined with resume=DIR, which uses the saved configuration."
            raise ConfigError("config", problem, "Remove it, or use resume=auto.")
        from raylm.tuning.run import resume_sweep

        return resume_sweep(resume, overrides, keywords, retry_failed=retry_failed)
    loaded = load_with_objects(SweepConfig, read_if_stored(config), overrides, keywords)
    from raylm.tuning.run import choose_output, resume_same_sweep, run_sweep, snapshot_into_sweep
    from raylm.tuning.sweep_dir import SweepDir

    loaded = replace(loaded, config=choose_output(loaded.config, resumes=bool(resume)))
    if resume and SweepDir.locate(loaded.config.output).has_trials():
        return resume_same_sweep(loaded.config, retry_failed=retry_failed)
    source = os.fspath(config) if is_yaml_file(config) else ""
    with snapshot_into_sweep(loaded, source) as saved:
        return run_sweep(saved, source, always_on_ray=loaded.trains_on_ray_dataset)


def read_if_stored(config: Source | SweepConfig) -> Source | SweepConfig:
    """Returns the settings in a command's first argument if that's a sweep's own file, or else the argument."""
    if isinstance(config, str | os.PathLike) and (file := Path(config)).name == "sweep.yaml" and file.is_file():
        from raylm.tuning.sweep_dir import MARKER
        from raylm.tuning.sweep_file import read_for_reuse

        if file.with_name(MARKER).is_file():
            return read_for_reuse(file.parent)
    return config


@api_function
def export(
    run_dir: Model,
    step: int | str | None = None,
    *,
    output: str | Path | None = None,
    dtype: str | None = None,
    trust_remote_code: bool = False,
) -> ExportResult:
    """Exports a checkpoint as a model, replacing the run's previous export unless you set `output`.

    Args:
        run_dir: The run's folder or URI. The run may still be training.
        step: A number, `last`, or `best` (by `checkpoint.metric`). Default: the step that's already exported. If
            there is none, or training went on, the run's `export.which` decides.
        output: A new folder or URI for the model, with any adapter merged in. The run keeps its own export and adapter.
        dtype: Overrides the run's `export.dtype`.
        trust_remote_code: Allows the model's own Python code to run. The run's stored setting isn't enough.

    Returns:
        The step and the folders that were written.

    Raises:
        RunDirError: The folder is not a run directory.
        CheckpointError: The run has no checkpoint for this step, or its model or settings have changed.
        ModelError: The model cannot be loaded, `output` isn't empty, or the disk has too little space.

    Example:
        print(raylm.export("runs/mine", "best").export_dir)
    """
    from raylm.runs.checkpoints.layout import check_not_checkpoint, find_checkpoint
    from raylm.runs.opening import check_run_format
    from raylm.runs.outputs import parse_output
    from raylm.runs.storage import open_existing_run

    folder = None if output is None else parse_output(output)
    with open_existing_run(os.fspath(run_dir)) as run:
        check_not_checkpoint(run.store)
        # export_run checks this again, but importing it takes seconds, because it imports torch.
        check_run_format(run.store)
        find_checkpoint(run.checkpoints, "last" if step is None else step)
        logger.info("preparing the export")
        from raylm.training.exports import export_run

        return export_run(run, step, output=folder, trust_remote_code=trust_remote_code, dtype=dtype)


@shows_log
def explain(
    run_dir: Model,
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
    from raylm.reports.explain import explain_run

    return explain_run(os.fspath(run_dir), step=step, row=row, count=count, trust_remote_code=trust_remote_code)


@api_function
def connect(address: str | None = None, num_cpus: int | None = None) -> AbstractContextManager[ModuleType]:
    """Keeps Ray connected for several calls. Otherwise, each call opens and closes its own connection.

    Args:
        address: `HOST:PORT` of a cluster, or `local` to ignore running clusters. Default: RAY_ADDRESS or this job's
            cluster, then your cluster from `ray start`; otherwise a local one is started.
        num_cpus: Logical CPUs for a local cluster. Default: the machine's CPUs, plus one for data loading.

    Returns:
        A context manager that yields the `ray` module.

    Raises:
        ClusterError: The cluster cannot be reached.

    Example:
        with raylm.connect():
            result = raylm.train("run.yaml")
            raylm.evaluate(result)
    """

    from raylm.cluster.connection import connect_to_ray

    return connect_to_ray(address, num_cpus=num_cpus or count_cores() + 1)


def _exit_if_interrupted(result: TrainResult | SweepResult) -> None:
    """Passes on the signal that was held back to save a checkpoint, so that a loop doesn't start its next run."""
    if result.signal is None:
        return
    logger.warning("interrupted by %s\n%s", signal.Signals(result.signal).name, result)  # it says how to resume
    if result.signal == signal.SIGINT:
        raise KeyboardInterrupt
    raise SystemExit(128 + result.signal)
