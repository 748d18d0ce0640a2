"""A sweep's state: its trials' run directories, each with a trial.json that holds its settings and reports.

Only the driver writes these files, and it writes a report before training continues. A report isn't a checkpoint, so a
trial that's killed repeats the steps and reports since its last one. But a trial only ends once all its checkpoints are
complete, so the best trial that has ended always has its weights.
"""

import json
import math
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from raylm.config.metrics import is_batch_metric
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.errors import RunDirError
from raylm.runs.run_dir import CONFIG_FILE, MARKER
from raylm.storage.files import write_atomically
from raylm.stored.changes import FORMAT
from raylm.stored.reader import Stored, check_format
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.space import Settings, read_positive_number
from raylm.utils.formatting import quote_argument
from raylm.version import __version__

TRIALS_FOLDER = "trials"
TRIAL_FILE = "trial.json"
TrialState = Literal["unfinished", "finished", "stopped", "failed"]
TuneResult = dict[str, float | str]
_SIGNS = {"min": 1, "max": -1}


@dataclass(slots=True)
class Trial:
    """The content of trial.json.

    Attributes:
        state: `stopped` means stopped by the scheduler.
        reason: Why it failed or ended early.
        has_diverged: Whether it failed with a NaN or infinite loss.
        start_rate: The learning rate that it would have without a search.
        has_comparable_loss: Whether its validation loss measures the same as the other trials'.
        fingerprint: Digests of the sweep's inputs, such as its training and validation rows.
        working_dir: Where the sweep was started, for relative paths.
        sweep_s: The sweep's total running time when the file was written.
    """

    number: int
    settings: Settings
    state: TrialState = "unfinished"
    reason: str = ""
    reports: list[TrialReport] = field(default_factory=list)
    has_diverged: bool = False
    start_rate: float | None = None
    has_comparable_loss: bool = False
    fingerprint: dict[str, str] = field(default_factory=dict)
    working_dir: str = "."
    sweep_s: float = 0.0
    version: str = __version__
    format: int = FORMAT

    @property
    def has_ended(self) -> bool:
        """Whether the trial has finished, been stopped by the scheduler, or failed."""
        return self.state != "unfinished"

    @property
    def has_result(self) -> bool:
        """Whether its score is final. An unfinished trial may still fail."""
        return self.state in ("finished", "stopped")

    @property
    def last(self) -> TrialReport:
        """The newest report, or a placeholder for step 0."""
        return self.reports[-1] if self.reports else TrialReport(0, math.nan)

    def find_best_report(self, metric: str, mode: str) -> TrialReport | None:
        """Returns the report that ranks this trial: its best, or its last for a `train/` metric. None if the trial
        failed or hasn't reported yet."""
        if self.state == "failed" or not self.reports:
            return None
        if is_batch_metric(metric):
            return self.last
        return min(self.reports, key=lambda report: (_SIGNS[mode] * report.value, report.tie_break))

    def drop_reports_after(self, step: int) -> None:
        """Forgets the reports for steps that have to be trained again."""
        self.reports = [report for report in self.reports if report.step <= step]


_TRIAL = Stored("trial", Trial)


def locate_trial(sweep_dir: Path, number: int) -> Path:
    """Returns a trial's run directory."""
    return sweep_dir / TRIALS_FOLDER / f"{number:04d}"


def write_trial(sweep_dir: Path, trial: Trial) -> None:
    """Writes trial.json, creating the run directory if needed. Raises RunDirError if either can't be written."""
    folder = locate_trial(sweep_dir, trial.number)
    current = replace(trial, version=__version__, format=FORMAT)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / MARKER).touch()
        write_atomically(folder / TRIAL_FILE, _TRIAL.adapter.dump_json(current, indent=1))
    except OSError as error:
        remedy = f"Fix this, then continue with raylm sweep --resume {quote_argument(sweep_dir)}."
        raise RunDirError(str(folder), f"can't be written: {error.strerror}.", remedy) from None


def read_trial(folder: Path) -> Trial:
    """Reads a run directory's trial.json. Raises RunDirError if it's damaged or has another format."""
    try:
        tree = dict(json.loads((folder / TRIAL_FILE).read_bytes()))
        check_format(tree, folder)
        return _TRIAL.parse(tree)
    except (ValueError, TypeError, FileNotFoundError):
        raise RunDirError(
            str(folder / TRIAL_FILE), "is damaged or missing.", "Delete its folder to repeat the trial."
        ) from None


def read_trials(sweep_dir: Path) -> dict[int, Trial]:
    """Returns a sweep's trials by number.

    Raises:
        RunDirError: A trial.json is missing, damaged or in an incompatible format.
    """
    folders = sorted({file.parent for name in (TRIAL_FILE, CONFIG_FILE) for file in sweep_dir.glob(f"trials/*/{name}")})
    return {int(folder.name): read_trial(folder) for folder in folders if folder.name.isdecimal()}


def rank_trials(trials: Iterable[Trial], metric: str, mode: str) -> list[Trial]:
    """Returns the trials, best first. Failed trials and trials without a report come last."""
    return sorted(trials, key=lambda trial: (compute_cost([trial], metric, mode), trial.number))


def find_best(trials: Iterable[Trial], metric: str, mode: str) -> tuple[Trial, TrialReport] | None:
    """Returns the best trial and its best report, if there is one."""
    for trial in rank_trials(trials, metric, mode):
        if report := trial.find_best_report(metric, mode):
            return trial, report
    return None


def describe_states(states: Collection[str]) -> str:
    """Returns counts such as `3 finished, 1 failed`, given one state per trial or a mapping of states to counts."""
    return ", ".join(f"{count} {state}" for state, count in Counter(states).items())


def compute_cost(seeds: Sequence[Trial], metric: str, mode: str) -> tuple[float, ...]:
    """Returns the sort key for trials that differ only by seed: their mean score, then their validation loss, then
    their distance from the starting rate. It depends on no other trial, so one that has lost can never win again.

    Without a score, the lower rate comes first. With a `train/` metric, trials that were cut short come after the
    finished ones, because they may just have ended on an easy batch.
    """
    first = seeds[0]
    rate = read_positive_number(first.settings, LEARNING_RATE_KEY)
    reports = [report for trial in seeds if (report := trial.find_best_report(metric, mode))]
    if not reports or any(trial.has_diverged for trial in seeds):
        return math.inf, rate or math.inf
    is_cut_short = is_batch_metric(metric) and any(trial.state != "finished" for trial in seeds)
    score = _SIGNS[mode] * statistics.fmean(report.value for report in reports)
    loss = statistics.fmean(report.tie_break for report in reports) if first.has_comparable_loss else 0.0
    distance = abs(math.log(rate / first.start_rate)) if rate and first.start_rate else 0.0
    return is_cut_short, score, loss, distance, rate or math.inf
