"""Finishes a run: writes its last event and report, and builds the result that `raylm.train` returns."""

import json
import logging
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raylm.config.train import TrainConfig
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.errors import first_line
from raylm.models.files.download import MODEL_CONFIGS
from raylm.models.files.export_record import RECORD_FILE, read_record
from raylm.models.files.folder import has_score_head, read_json
from raylm.reports.outcome import describe_outcome
from raylm.reports.run_evaluation import find_evaluation_problem
from raylm.reports.run_report import sum_phase_seconds, write_run_report
from raylm.runs.attempts import find_first_comparable_step, read_attempts
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta, select_best_checkpoint
from raylm.runs.control import REQUESTED, TIME_LIMIT
from raylm.runs.events import AttemptEnd, Phase, append_event, parse_event, read_events
from raylm.runs.metrics import read_latest_metrics, read_metrics, read_metrics_dataframe
from raylm.runs.run_dir import CONFIG_FILE, SUMMARY_FILE, RunDir
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.paths import AnyPath, delete_path, parse_path, to_location
from raylm.storage.urls import hide_secrets
from raylm.trainer.job import WorkerResult
from raylm.training.resume.point import format_output
from raylm.utils.display import ReadableResult, shorten_paths
from raylm.utils.formatting import format_command, format_labeled, quote_argument

if TYPE_CHECKING:
    import pandas as pd

    from raylm.exporting.checkpoint import ExportResult

logger = logging.getLogger(__name__)

_REPORT_FILE = "report.html"


@dataclass(frozen=True, slots=True)
class TrainResult(ReadableResult):
    """The result of `raylm.train`.

    Example:
        result = raylm.train("run.yaml")
        result.metrics_dataframe.plot(x="step", y="train/loss", backend="plotly")
    """

    run_dir: str
    """The run's folder or URI."""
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
    """Path or URI of report.html. Empty if it couldn't be written."""
    exported_step: int | None = None
    """Step of the exported model: the last step, or the best by `checkpoint.metric`."""
    kept_ratio: float | None = None
    """Fraction of the fine-tuning update preserved in the export, from 0 to 1. None if unknown."""
    outcome: dict[str, str] = field(default_factory=dict)
    """How the `loss`, `margin` or `reward` changed up to the exported step, as text, and a `note` if it looks wrong."""
    output: str = ""
    """The value of `output` that resumes this run."""
    is_reward_model: bool = False
    """Whether the exported model scores completions instead of writing them."""
    signal: int | None = None
    """For `--json`: 2 after Ctrl-C, 15 after SIGTERM, or None. `raylm.train` raises instead of returning these."""
    best_step: int | None = None
    """Step of the best checkpoint by `checkpoint.metric`, or None if the last step has no score to compare with."""
    can_evaluate: bool = False
    """Whether the run has a validation set that `raylm.evaluate` can score without further settings."""

    def __fspath__(self) -> str:
        """Lets the result stand for its run, as in `raylm.chat(result, "Hello")`."""
        return self.run_dir

    @property
    def metrics_dataframe(self) -> "pd.DataFrame":
        """The logged metrics, one row per step, read from the run directory. The columns are `step`, `time` (Unix time)
        and each metric, with NaN where it wasn't measured."""
        return read_metrics_dataframe(parse_path(self.run_dir))

    def __str__(self) -> str:
        return self.summarize()

    def summarize(self, *, for_shell: bool = False) -> str:
        """Returns what the run achieved and what to do next, as Python calls or as shell commands."""
        folder = shorten_paths(hide_secrets(self.run_dir))
        rows = [*self.outcome.items()]
        if rejected := self.data["rejected"]:
            reasons = ", ".join(f"{reason} {count}" for reason, count in rejected.items())
            file = f"{format_path(folder)}/rejected.jsonl"
            rows.append(("rejected rows", f"{sum(rejected.values())} ({reasons}), listed in {file}"))
        if self.report:
            rows.append(("report", shorten_paths(format_path(self.report))))
        if self.export_dir:
            rows.append(("model", shorten_paths(hide_secrets(self.export_dir))))
            if self.exported_step != self.steps:
                rows.append(("exported step", f"{self.exported_step} of {self.steps}: the best (checkpoint.metric)"))
            rows.append(("try it", self._suggest_use(folder, for_shell)))
        if self.export_dir and self.can_evaluate:
            command = format_command(["raylm", "evaluate", folder])
            rows.append(("evaluate it", command if for_shell else f"raylm.evaluate({_quote_for_python(folder)})"))
        if self.best_step not in (None, self.steps, self.exported_step):
            command = format_command(["raylm", "export", folder, "--step", "best"])
            call = f'raylm.export({_quote_for_python(folder)}, "best")'
            rows.append(("best step", f"{self.best_step} of {self.steps}"))
            rows.append(("to export it", command if for_shell else call))
        if self.stopped:
            rows.append(("stopped", f"after step {self.steps}: {self.stopped}"))
        if self.stopped in (REQUESTED, TIME_LIMIT):  # early stopping and callbacks would stop it again
            rows.append(("to continue", self._suggest_resume(folder, for_shell)))
        return format_labeled(rows)

    def _suggest_use(self, folder: str, for_shell: bool) -> str:
        if not for_shell:
            if self.is_reward_model:
                return f'raylm.score({_quote_for_python(folder)}, data="FILE", output="scores.jsonl")'
            return f'raylm.chat({_quote_for_python(folder)}, "Hello")'
        if self.is_reward_model:
            return format_command(["raylm", "score", folder, "data=FILE", "output=scores.jsonl"])
        return format_command(["raylm", "chat", folder])

    def _suggest_resume(self, folder: str, for_shell: bool) -> str:
        """Returns how to resume. config.yaml can't be used if it's in object storage, or the run had Python objects."""
        if not for_shell:
            return f'repeat the call with output={_quote_for_python(self.output)}, resume="auto"'
        if get_scheme(folder):
            return f"repeat the command with output={quote_argument(self.output)} resume=auto"
        return format_command(["raylm", "train", f"{folder}/{CONFIG_FILE}", "resume=auto"])


def _quote_for_python(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def report_run(run: RunDir, result: WorkerResult, exported: "ExportResult | None") -> TrainResult:
    """Writes the last event and report.html, and returns the run's result."""
    write_end_event(run, result, model=format_path(exported.export_dir) if exported else None)
    try:
        write_run_report(run)
    except Exception as error:  # the report is optional, so not even a bug in it may fail a finished run
        logger.warning("The run's report couldn't be written: %s", first_line(error))
    return _read_result(run)


def report_finished_run(run: RunDir) -> TrainResult:
    """Returns the result of a run that was already finished, and leaves no trace of this start."""
    logger.info("%s is already finished; nothing to do", run.store)
    delete_path(run.start)
    return _read_result(run)


def write_end_event(run: RunDir, result: WorkerResult, *, model: str | None = None) -> None:
    """Writes an attempt's final event, including the exported model's location if there is one."""
    phase = Phase.STOPPED if result.stopped else Phase.DONE
    num_attempts = len(read_attempts(run.path))
    end = AttemptEnd(phase, steps=result.steps, num_attempts=num_attempts, model=model, reason=result.stopped)
    append_event(run.path, end)


def read_end_event(run: RunDir) -> AttemptEnd | None:
    """Returns the event that ended the latest attempt, or None if that attempt failed or was killed."""
    num_attempts = len(read_attempts(run.path))
    ends = (event for event in map(parse_event, read_events(run.path)) if isinstance(event, AttemptEnd))
    return next((end for end in ends if end.num_attempts == num_attempts), None)


def has_all_results(config: TrainConfig, run: RunDir) -> bool:
    """Returns whether a run's latest attempt has ended, and its model and adapter are still there."""
    end = read_end_event(run)
    if end is None:
        return False
    if not config.export.enabled:
        return True
    has_adapter = not config.method.adapter or _find_model(run, run.adapter.name)
    return bool(end.model and _find_model(run, run.export.name) and has_adapter)


def _find_model(run: RunDir, name: str) -> AnyPath | None:
    folder = run.store / name
    has_config = any((folder / file).is_file() for file in MODEL_CONFIGS)
    return folder if has_config and (folder / RECORD_FILE).is_file() else None


def _read_result(run: RunDir) -> TrainResult:
    end = read_end_event(run)
    assert end is not None
    export = _find_model(run, run.export.name) if end.model else None
    adapter = _find_model(run, run.adapter.name) if end.model else None
    record = read_record(export) if export else None
    lines = read_metrics(run.path)
    attempts = read_attempts(run.path)
    exported_step = record.step if record else None
    checkpoints = [read_meta(path) for path in list_checkpoints(run.checkpoints)]
    best = select_best_checkpoint(checkpoints)
    outcome = describe_outcome(
        lines,
        exported_step or end.steps,
        is_complete=end.reason not in (REQUESTED, TIME_LIMIT),
        first_eval_step=find_first_comparable_step(attempts),
    )
    return TrainResult(
        run_dir=to_location(run.store),
        export_dir=to_location(export) if export else None,
        adapter_dir=to_location(adapter) if adapter else None,
        steps=end.steps,
        stopped=end.reason,
        metrics=read_latest_metrics(run.path),
        data=dict(DATA_SUMMARY.read(run.path / SUMMARY_FILE)),
        seconds=sum_phase_seconds(read_events(run.path), lines),
        report=to_location(run.store / _REPORT_FILE) if (run.path / _REPORT_FILE).is_file() else "",
        exported_step=exported_step,
        best_step=best.step if best and checkpoints[-1].score is not None else None,
        kept_ratio=record.kept_ratio if record else None,
        outcome=outcome,
        output=format_output(attempts[-1].load_config()),
        is_reward_model=bool(export and has_score_head(read_json(export / "config.json").get("architectures"))),
        can_evaluate=not find_evaluation_problem(run.path),
    )
