"""Trains and sweeps, and inspects runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import ModuleType

    from raylm.config.load import Overrides
    from raylm.config.sweep import SweepConfig
    from raylm.config.train import TrainConfig
    from raylm.runs.reports.explain import ExplainedRow
    from raylm.training.callbacks import Callback
    from raylm.training.export import ExportResult
    from raylm.training.planning.estimate import Plan
    from raylm.training.replay import Replay
    from raylm.training.run import TrainResult
    from raylm.tuning.results import SweepResult


def train(
    config: str | Path | Mapping[str, Any] | TrainConfig,
    overrides: Overrides = (),
    *,
    callbacks: Sequence[Callback] = (),
) -> TrainResult:
    """Fine-tunes a model: SFT, preference optimization, RLHF or distillation, as `objective.name` selects.

    config: a YAML file, a mapping or a TrainConfig. overrides: settings by dotted key, such as
    `["training.max_steps=10"]`. callbacks: objects that run your code around training steps (docs/training.md); each
    worker gets a pickled copy. Uses the connected Ray, else the cluster that RAY_ADDRESS names, else starts a local
    Ray. Workers are always other processes. Raises RaylmError.

    In a mapping, `data.train` and `data.eval` also accept objects: a `ray.data.Dataset`, a `datasets.Dataset`, a data
    frame, an Arrow table or a list of rows. The run keeps a copy, from which it resumes (docs/data.md#python-objects).
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, config, overrides)
    from raylm.training.copies import run_with_objects

    return run_with_objects(loaded, callbacks)


def plan(
    config: str | Path | Mapping[str, Any] | TrainConfig,
    overrides: Overrides = (),
    *,
    tokens_per_second: float | None = None,
    utilization: float = 0.4,
    memory_gib: float | None = None,
) -> Plan:
    """Estimates the steps, tokens, FLOPs, time and memory of a training run, without starting it or reading weights.

    Makes the same checks as `train`, and accepts the same objects. The run directory may already have results.
    tokens_per_second: measured speed of all ranks. utilization: MFU to assume if there is no measured speed.
    memory_gib: memory of each rank. Raises RaylmError.
    """
    from raylm.config.train import TrainConfig
    from raylm.data.sources.copies import copy_temporarily, count_needed_rows
    from raylm.data.sources.objects import load_with_objects

    loaded = load_with_objects(TrainConfig, config, overrides)
    from raylm.training.checks import check_planned_run

    loaded.check_without_rows(check_planned_run)
    data = loaded.config.data
    with copy_temporarily(loaded, max_rows=count_needed_rows(data.max_rows, data.sample)) as copied:
        resolved = check_planned_run(copied)
        from raylm.training.planning.estimate import plan_training

        return plan_training(
            resolved.config,
            resolved.tokenizer,
            tokens_per_second=tokens_per_second,
            utilization=utilization,
            memory_gib=memory_gib,
        )


def sweep(
    config: str | Path | Mapping[str, Any] | SweepConfig | None = None,
    overrides: Overrides = (),
    *,
    resume: str | Path | None = None,
    retry_failed: bool = False,
) -> SweepResult:
    """Searches for the best hyperparameters with Ray Tune: trains a model for each trial and keeps the best one.

    config: a YAML file, a mapping or a SweepConfig. resume: folder of a sweep to continue, instead of a configuration;
    overrides may change its budget. retry_failed: also continues failed trials. Datasets in `base` and `set` can be
    objects, as in `train`. Overrides of training settings apply to all trials. `space`, `search` and `scheduler` also
    accept the objects of Ray Tune (docs/sweeps.md#objects-of-ray-tune). Raises RaylmError.
    """
    from raylm.config.sweep import SweepConfig, qualify_overrides
    from raylm.data.sources.objects import load_with_objects
    from raylm.errors import ConfigError

    overrides = qualify_overrides(overrides)
    if resume is not None:
        from raylm.tuning.run import resume_sweep

        if config is not None:
            raise ConfigError("config", "excludes resume: the sweep has its configuration.", "Use overrides instead.")
        return resume_sweep(resume, overrides, retry_failed=retry_failed)
    if retry_failed:
        raise ConfigError("retry_failed", "is for a sweep that is resumed.", "Set resume too, or remove retry_failed.")
    if config is None:
        raise ConfigError("sweep", "has neither a configuration nor a folder to resume.", "Set config or resume.")
    loaded = load_with_objects(SweepConfig, config, overrides)
    from raylm.tuning.run import copy_into_sweep, run_sweep

    source = str(config) if isinstance(config, str | Path) else ""
    with copy_into_sweep(loaded, source) as copied:
        return run_sweep(copied, source)


def export(run_dir: str | Path, step: int | str | None = None, *, dtype: str | None = None) -> ExportResult:
    """Exports the model of a checkpoint. It replaces the model that the run has exported before.

    step: a number, `last`, or `best` for the lowest evaluation loss. Default: `export.which` of the run. dtype:
    replaces `export.dtype` of the run. The run may still be training. Raises RaylmError.
    """
    from raylm.runs.checkpoints.layout import find_checkpoint
    from raylm.runs.run_dir import RunDir, check_run_format

    run = RunDir(Path(run_dir).expanduser().resolve())
    # export_run checks this again, but importing it takes seconds, because it imports torch.
    check_run_format(run.path)
    find_checkpoint(run.checkpoints, "last" if step is None else step)
    from raylm.training.export import export_run

    return export_run(run.path, step, dtype)


def explain(
    run_dir: str | Path, *, step: int | None = None, row: str | None = None, count: int = 10
) -> list[ExplainedRow]:
    """Returns the rows that a run has trained on in a step, the steps in which it has trained a row, or, without both,
    the rows that have raised its loss most (docs/troubleshooting.md).

    row: such as `data.jsonl:57`. count: maximum number, except for the steps of a row. Raises RaylmError.
    """
    from raylm.runs.reports.explain import explain_run

    return explain_run(Path(run_dir).expanduser(), step=step, row=row, count=count)


def replay(run_dir: str | Path, step: int, overrides: Overrides = ()) -> Replay:
    """Repeats a step of a run from the nearest checkpoint before it, and compares it with the metrics of the run.

    overrides: settings to change, such as `cluster.num_workers=1`. Writes nothing into the run directory. Raises
    RaylmError.
    """
    from raylm.training.replay import replay as replay_step

    return replay_step(Path(run_dir).expanduser(), step, overrides)


def connect(address: str | None = None, num_cpus: int | None = None) -> AbstractContextManager[ModuleType]:
    """Keeps Ray connected for several calls. Otherwise, each call opens and closes its own connection.

    Connects to `address`, RAY_ADDRESS or the cluster of this job, else starts a local Ray. num_cpus: logical CPUs of a
    local Ray. Default: those of the machine, and one for the data.
    """
    import os

    from raylm.utils.cluster import connect_to_ray

    return connect_to_ray(address, num_cpus=num_cpus or (os.cpu_count() or 1) + 1)
