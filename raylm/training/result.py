"""The end of a run: its last event, its report, and the result that `raylm.train` returns."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.runs.checkpoints.mirror import copy_results
from raylm.runs.metrics import (
    EventsWriter,
    read_events,
    read_latest_metrics,
    read_metrics,
    read_metrics_dataframe,
)
from raylm.runs.reports.run_report import sum_phase_seconds, write_run_report
from raylm.runs.run_dir import SUMMARY_FILE, RunDir
from raylm.training.job import WorkerResult
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_labeled

if TYPE_CHECKING:
    import pandas as pd

    from raylm.training.export import ExportResult


@dataclass(frozen=True, slots=True)
class TrainResult(ReadableResult):
    """The result of `raylm.train`.

    Example:
        result = raylm.train("run.yaml")
        result.metrics_dataframe.plot(x="step", y="train/loss", backend="plotly")
    """

    run_dir: str
    """The run directory."""
    export_dir: str | None
    """Folder or URI of the exported model, or None if no model was exported."""
    adapter_dir: str | None
    """Folder or URI of the LoRA adapter, or None."""
    steps: int
    """Number of steps done. Fewer than planned if the run was stopped."""
    stopped: str | None
    """Why the run ended before its last step, or None."""
    metrics: dict[str, float]
    """The latest value of each metric, such as `train/loss` and `eval/loss`."""
    data: dict[str, Any]
    """Numbers of rows that were read, used and rejected, as in data.json."""
    seconds: dict[str, float] = field(default_factory=dict)
    """Wall time of each phase in events.jsonl."""
    report: str = ""
    """Path of report.html."""
    exported_step: int | None = None
    """Step of the exported model: the last one, or the one with the lowest evaluation loss."""
    kept_ratio: float | None = None
    """Fraction of the training's change that the exported model keeps, from 0 to 1. None if it is unknown."""

    @property
    def metrics_dataframe(self) -> "pd.DataFrame":
        """One row for each logged step, read from the run directory. The columns are `step`, `time` (Unix time) and the
        metrics. A metric is NaN in steps in which it was not measured."""
        return read_metrics_dataframe(Path(self.run_dir))

    def __str__(self) -> str:
        rows = []
        if self.stopped:
            rows.append(("stopped", f"after step {self.steps}: {self.stopped}. Continue with training.resume=auto."))
        labels = {"training loss": "train/loss", "evaluation loss": "eval/loss"}
        if "train/reward" in self.metrics:  # the loss of a policy gradient says nothing
            labels = {"reward": "train/reward", "evaluation": "eval/reward"}
        rows += [(label, f"{self.metrics[key]:.4g}") for label, key in labels.items() if key in self.metrics]
        if rejected := self.data["rejected"]:
            reasons = ", ".join(f"{reason} {count}" for reason, count in rejected.items())
            rows.append(
                ("rejected rows", f"{sum(rejected.values())} ({reasons}), listed in {self.run_dir}/rejected.jsonl")
            )
        rows += [("run directory", self.run_dir), ("report", self.report)]
        if self.export_dir:
            best = "" if self.exported_step == self.steps else f" of {self.steps}: the best one (checkpoint.metric)"
            rows += [("exported step", f"{self.exported_step}{best}"), ("model", self.export_dir)]
        elif self.adapter_dir:
            rows.append(("adapter", self.adapter_dir))
        return format_labeled(rows)


def report_run(run: RunDir, result: WorkerResult, exported: "ExportResult | None") -> TrainResult:
    """Writes the last event and report.html, and returns the run's result."""
    export_dir = exported.export_dir if exported else None
    adapter_dir = exported.adapter_dir if exported else None
    write_end_event(run, result, model=export_dir or adapter_dir)
    report = write_run_report(run.path)
    if run.uri:
        copy_results(run.path, run.uri, pattern="*")
    return TrainResult(
        run_dir=str(run.path),
        export_dir=export_dir,
        adapter_dir=adapter_dir,
        steps=result.steps,
        stopped=result.stopped,
        metrics=read_latest_metrics(run.path),
        data=json.loads((run.path / SUMMARY_FILE).read_text()),
        seconds=sum_phase_seconds(read_events(run.path), read_metrics(run.path)),
        report=str(report),
        exported_step=exported.step if exported else None,
        kept_ratio=exported.kept_ratio if exported else None,
    )


def write_end_event(run: RunDir, result: WorkerResult, *, model: str | None = None) -> None:
    """Writes the last event of an attempt. model: where it has exported its model."""
    events = EventsWriter(run.path)
    if result.stopped:
        events.write("stopped", model=model, reason=result.stopped)
    else:
        events.write("done", model=model)
