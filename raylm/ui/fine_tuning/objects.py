"""Converts uploads and jobs to OpenAI API objects, using the `openai` package's types."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import isfinite
from typing import Any, Generic, Literal, TypeVar

from openai.types import FileDeleted, FileObject
from openai.types.fine_tuning import (
    DpoHyperparameters,
    DpoMethod,
    FineTuningJob,
    FineTuningJobEvent,
    SupervisedHyperparameters,
    SupervisedMethod,
)
from openai.types.fine_tuning.fine_tuning_job import Error, Hyperparameters, Method
from openai.types.fine_tuning.jobs.fine_tuning_job_checkpoint import FineTuningJobCheckpoint, Metrics
from pydantic import BaseModel, JsonValue

from raylm.config.objective import ObjectiveConfig
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.reports.overview import read_current_events
from raylm.runs.checkpoints.layout import list_checkpoints, parse_checkpoint_step
from raylm.runs.events import describe_phase
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import SUMMARY_FILE
from raylm.ui.fine_tuning.job_folder import JobState
from raylm.ui.fine_tuning.job_state import FineTuneJob
from raylm.ui.fine_tuning.request import DpoOptions
from raylm.ui.fine_tuning.uploads import Upload
from raylm.ui.folder import NotFoundError

_Status = Literal["queued", "running", "succeeded", "failed", "cancelled"]
_Level = Literal["info", "warn", "error"]
_STATUSES: dict[JobState, _Status] = {
    "queued": "queued",
    "running": "running",
    "stopping": "running",
    "paused": "queued",  # OpenAI's types have no status for it
    "succeeded": "succeeded",
    "failed": "failed",
    "cancelled": "cancelled",
}
_METRICS = {"train/loss": "train_loss", "eval/loss": "full_valid_loss"}
"""Name in metrics.jsonl -> OpenAI's name."""


ItemT = TypeVar("ItemT", bound=FileObject | FineTuningJob | FineTuningJobEvent | FineTuningJobCheckpoint)


class ObjectList(BaseModel, Generic[ItemT]):
    """A page of a list."""

    object: Literal["list"] = "list"
    data: list[ItemT]
    has_more: bool


class JobObject(FineTuningJob):
    """OpenAI's job with two more fields."""

    state: JobState
    """Like `status`, but also `stopping` and `paused`."""
    run: str
    """Name of the run directory."""


class DeletedFile(FileDeleted):
    """OpenAI's confirmation with one more field."""

    runs: list[str]
    """Names of the run directories that keep some or all of the file's rows."""


def paginate(items: Sequence[ItemT], after: str | None, limit: int) -> ObjectList[ItemT]:
    """Returns the page following the item whose ID is `after`. Raises NotFoundError if there's no such item."""
    ids = [item.id for item in items]
    if after is not None and after not in ids:
        raise NotFoundError("after", f"the list has no item {after!r}.", "Start again with the first page.")
    start = 0 if after is None else ids.index(after) + 1
    return ObjectList(data=list(items[start : start + limit]), has_more=start + limit < len(items))


def describe_upload(upload: Upload) -> FileObject:
    """Returns OpenAI's file. Its rows are checked when a job uses them, because their format depends on the job."""
    return FileObject(
        id=upload.id,
        bytes=upload.num_bytes,
        created_at=int(upload.created_at),
        filename=upload.filename,
        object="file",
        purpose="fine-tune",
        status="processed",
    )


def describe_job(job: FineTuneJob) -> JobObject:
    """Returns OpenAI's job. Once the run has read its data, `auto` is replaced by the chosen values."""
    request = job.record.request
    summary: Mapping[str, Any] = {}
    with suppress(OSError, ValueError):
        summary = DATA_SUMMARY.read(job.run.path / SUMMARY_FILE)
    hyperparameters = Hyperparameters(
        batch_size=request.options.batch_size or _to_count(summary.get("examples_per_step")),
        learning_rate_multiplier=None if request.learning_rate else request.options.learning_rate_multiplier or 1,
        n_epochs=request.options.n_epochs or _to_count(summary.get("num_epochs")),
    )
    values = hyperparameters.model_dump()
    if request.objective == "dpo":
        beta = request.options.beta if isinstance(request.options, DpoOptions) else None
        beta = beta or getattr(ObjectiveConfig(name="dpo").settings, "beta")  # noqa: B009  (a union of classes)
        method = Method(type="dpo", dpo=DpoMethod(hyperparameters=DpoHyperparameters(**values, beta=beta)))
    else:
        supervised = SupervisedMethod(hyperparameters=SupervisedHyperparameters(**values))
        method = Method(type="supervised", supervised=supervised)
    has_succeeded = job.state == "succeeded"
    end = job.history.find("cancelled") if job.state == "cancelled" else job.end
    error = Error(code="run_not_found", message=job.error)
    if job.has_run:
        advice = "To continue, use the job's /resume endpoint. To change a setting, create a new job."
        error = Error(code="training_failed", message=f"{job.error}\n{advice}")
    return JobObject(
        id=job.record.id,
        object="fine_tuning.job",
        created_at=int(job.record.created_at),
        finished_at=int(end.time) if end and job.state != "paused" else None,
        status=_STATUSES[job.state],
        state=job.state,
        error=error if job.state == "failed" else None,
        model=request.model,
        fine_tuned_model=job.record.run_name if has_succeeded else None,
        run=job.record.run_name,
        trained_tokens=_count_trained_tokens(job) if has_succeeded else None,
        training_file=request.training_file,
        validation_file=request.validation_file,
        result_files=[],
        hyperparameters=hyperparameters,
        method=method,
        seed=request.seed or 0,
        metadata=request.metadata,
        organization_id="raylm",
    )


def list_job_events(job: FineTuneJob) -> list[FineTuningJobEvent]:
    """Returns the states of a job, the phases and warnings of its run, and its losses, newest first."""
    events = sorted(_iterate_events(job), key=lambda pair: pair[0])
    return [event for _, event in reversed(events)]


def list_job_checkpoints(job: FineTuneJob) -> list[FineTuningJobCheckpoint]:
    """Returns the complete checkpoints that the run still has, newest first."""
    lines = read_metrics(job.run.path)
    checkpoints = []
    for path in reversed(list_checkpoints(job.run.path / job.run.checkpoints.name)):
        step = parse_checkpoint_step(path)
        losses = {name: loss for line in lines if line["step"] == step for name, loss in _select_losses(line).items()}
        with suppress(FileNotFoundError):  # the run deletes old checkpoints
            checkpoint = FineTuningJobCheckpoint(
                id=f"ftckpt-{job.record.id}-{step}",
                object="fine_tuning.job.checkpoint",
                created_at=int(path.stat().st_mtime),
                fine_tuned_model_checkpoint=str(path.relative_to(job.run.path.parent)),
                fine_tuning_job_id=job.record.id,
                metrics=Metrics(step=step, **losses),
                step_number=step,
            )
            checkpoints.append(checkpoint)
    return checkpoints


def _count_trained_tokens(job: FineTuneJob) -> int:
    return sum(int(line.get("train/tokens", 0)) for line in read_metrics(job.run.path))


def _select_losses(line: Mapping[str, float]) -> dict[str, float]:
    return {name: line[key] for key, name in _METRICS.items() if key in line and isfinite(line[key])}


def _iterate_events(job: FineTuneJob) -> Iterator[tuple[float, FineTuningJobEvent]]:
    """Yields each event with its exact time. Ids are positions in the files, so they stay when the files grow."""
    changes = list(job.history.events)
    if job.end and job.state != "cancelled" and job.end.phase != changes[-1].phase:  # no runner has recorded it
        changes.append(job.end)
    for index, change in enumerate(changes):
        if index and changes[index - 1].phase == "cancelled" and change is job.history.end:  # its process exited later
            continue
        level: _Level = "error" if change.error else "info"
        message = f"Job {change.phase}. {change.error}".strip()
        yield change.time, _build_event(f"job-{index}", change.time, message, level)
    for index, line in enumerate(event for event in read_current_events(job.run) if "activity" not in event):
        message = line.get("warning") or line.get("info") or describe_phase(line)
        level = "warn" if "warning" in line else "info"
        yield line["time"], _build_event(f"run-{index}", line["time"], message, level)
    for index, line in enumerate(read_metrics(job.run.path)):
        if losses := _select_losses(line):
            message = f"Step {line['step']}: " + ", ".join(f"{name}={loss:.4g}" for name, loss in losses.items())
            data: JsonValue = {"step": line["step"], **losses}
            yield line["time"], _build_event(f"metrics-{index}", line["time"], message, "info", data)


def _build_event(name: str, time: float, message: str, level: _Level, metrics: JsonValue = None) -> FineTuningJobEvent:
    return FineTuningJobEvent(
        id=f"ftevent-{name}",
        object="fine_tuning.job.event",
        created_at=int(time),
        level=level,
        message=message,
        type="metrics" if metrics else "message",
        data=metrics or {},
    )


def _to_count(value: float | None) -> int | Literal["auto"]:
    """OpenAI's types have no fractions, and a rounded number of epochs would describe a different run."""
    return int(value) if value and value == int(value) else "auto"
