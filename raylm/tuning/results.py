"""Final results of a sweep: the best trial and its exported model, best.yaml and results.csv."""

import csv
import io
import json
import logging
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.load import dump_yaml
from raylm.errors import CheckpointError, RaylmError
from raylm.runs.checkpoints.layout import find_checkpoint
from raylm.runs.progress import watch_export
from raylm.runs.run_dir import RunDir
from raylm.training.launch.export_task import run_export
from raylm.training.resolve import make_inputs_absolute
from raylm.tuning.journal import SweepState, Trial, TrialReport
from raylm.tuning.trial_configs import TrialConfigs
from raylm.utils.display import ReadableResult
from raylm.utils.files import write_atomically
from raylm.utils.formatting import format_labeled
from raylm.utils.urls import hide_secrets

if TYPE_CHECKING:
    import pandas as pd

logger = logging.getLogger(__name__)

BEST_FILE = "best.yaml"
BEST_LINK = "best"
RESULTS_FILE = "results.csv"


@dataclass(frozen=True, slots=True)
class SweepResult(ReadableResult):
    """Results of a sweep. The fields about the best trial are None or empty if no trial reported a finite value.

    metric: name of the metric by which trials are compared.
    best: number of the best trial.
    value, step: the metric and the step of its best report.
    settings: its hyperparameters, by dotted key.
    checkpoint: path of its best checkpoint.
    best_config: path of best.yaml, a training configuration with its hyperparameters.
    export_dir: folder of its exported model.
    states: number of trials by state.
    results: path of results.csv.
    interrupted: whether a signal stopped the sweep.
    seconds: wall time of this attempt.

    Example:
        result = raylm.sweep("sweep.yaml")
        print(result.settings, result.trials_dataframe)
    """

    sweep_dir: str
    metric: str
    best: int | None
    value: float | None
    step: int | None
    settings: dict[str, Any]
    checkpoint: str | None
    best_config: str | None
    export_dir: str | None
    states: dict[str, int]
    results: str
    interrupted: bool
    seconds: float

    @property
    def trials_dataframe(self) -> "pd.DataFrame":
        """One row for each trial, the best first, read from results.csv (docs/sweeps.md)."""
        import pandas as pd

        # By default, pandas would read a value such as `None` as missing.
        return pd.read_csv(self.results, keep_default_na=False, na_values=[""])

    def __str__(self) -> str:
        states = ", ".join(f"{count} {state}" for state, count in self.states.items())
        rows = [("sweep", self.sweep_dir), ("trials", states), ("results", self.results)]
        if self.best is not None:
            rows.append(("best", f"trial {self.best}: {self.metric} {self.value:.6g} at step {self.step}"))
            rows += [("", f"{key}={value}") for key, value in hide_secrets(self.settings).items()]
            rows.append(("train it again", f"raylm train {self.best_config}"))
        if self.export_dir:
            rows.append(("serve it", f"raylm serve {self.export_dir}"))
        if self.interrupted:
            rows.append(("resume it", f"raylm sweep --resume {self.sweep_dir}"))
        return format_labeled(rows)


@dataclass(frozen=True, slots=True)
class _BestFiles:
    """Paths of the best trial's configuration, checkpoint and exported model, as far as they exist."""

    config: str | None = None
    checkpoint: str | None = None
    export_dir: str | None = None


def finish_sweep(trial_configs: TrialConfigs, state: SweepState, *, interrupted: bool, started: float) -> SweepResult:
    """Writes the results of a sweep and returns their paths."""
    rows = build_result_rows(trial_configs, state)
    text = io.StringIO()
    writer = csv.DictWriter(text, rows[0] if rows else ["trial"], lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    results = trial_configs.sweep_dir / RESULTS_FILE
    write_atomically(results, text.getvalue())  # first, so that the table exists even if the export fails
    trial, report = state.find_best(trial_configs.config.mode) or (None, None)
    best_files = _BestFiles()
    if trial and report:
        best_files = _keep_best(trial_configs, trial, report)
    return SweepResult(
        sweep_dir=str(trial_configs.sweep_dir),
        metric=trial_configs.metric,
        best=trial.number if trial else None,
        value=report.value if report else None,
        step=report.step if report else None,
        settings=dict(trial.settings) if trial else {},
        checkpoint=best_files.checkpoint,
        best_config=best_files.config,
        export_dir=best_files.export_dir,
        states=dict(Counter(trial.state for trial in state.trials.values())),
        results=str(results),
        interrupted=interrupted,
        seconds=round(time.monotonic() - started, 1),
    )


def _keep_best(trial_configs: TrialConfigs, trial: Trial, report: TrialReport) -> _BestFiles:
    """Writes best.yaml, makes `best` a link to the best trial, and exports its model if `export_best` is set."""
    path = trial_configs.sweep_dir / BEST_FILE
    link = trial_configs.sweep_dir / BEST_LINK
    heading = f"# The best trial: {trial.number}, {report.value:.6g} at step {report.step}.\n"
    write_atomically(path, heading + dump_yaml(make_inputs_absolute(trial_configs.merge(trial.settings))))
    link.unlink(missing_ok=True)
    link.symlink_to(trial_configs.trial_dir(trial.number).relative_to(trial_configs.sweep_dir))
    run = RunDir(link)
    try:
        checkpoint = str(find_checkpoint(run.checkpoints, "best"))
    except CheckpointError as error:
        logger.warning("%s", error)
        return _BestFiles(str(path))
    if not trial_configs.config.export_best:
        return _BestFiles(str(path), checkpoint)
    has_model = _export_best(trial_configs.trial_dir(trial.number))
    return _BestFiles(str(path), checkpoint, str(run.export) if has_model else None)


def _export_best(run_dir: Path) -> bool:
    """Exports a trial's best checkpoint. Returns whether it has written a model."""
    from raylm.training.export import read_export_source  # imports PyTorch

    try:
        config, checkpoint = read_export_source(RunDir(run_dir), "best")
        with watch_export(run_dir):
            return run_export(config, RunDir(run_dir), checkpoint).export_dir is not None
    except Exception as error:  # the sweep's other results are still valid
        message = "The best checkpoint could not be exported: %s To try again: raylm export %s --step best"
        logger.warning(message, error, run_dir, exc_info=not isinstance(error, RaylmError))
        return False


def build_result_rows(trial_configs: TrialConfigs, state: SweepState) -> list[dict[str, Any]]:
    """Returns a row for each trial, the best first."""
    rows = []
    for trial in state.rank_trials(trial_configs.config.mode):
        best = trial.find_best_report(trial_configs.config.mode)
        last = trial.last
        row: dict[str, Any] = {
            "trial": trial.number,
            "state": trial.state,
            "value": best and best.value,
            "step": best and best.step,
            "last_value": last and last.value,
            "last_step": last and last.step,
            "tokens": last.tokens if last else 0,
        }
        for key in trial_configs.config.space:
            value = trial.settings.get(key)
            row[key] = json.dumps(value) if isinstance(value, list | dict | bool) else value
        rows.append({**row, "reason": trial.reason})
    return rows
