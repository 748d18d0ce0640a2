"""Prepares the data for a sweep's report.html and its web UI page. Both render it with parts.html.jinja."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic_core import to_json

from raylm.config.search_space import flatten_overrides
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.errors import RunDirError
from raylm.reports.pages.render import render, write_report
from raylm.runs.best import BEST, follow_best
from raylm.runs.run_dir import CONFIG_FILE, MARKER
from raylm.storage.locks import is_locked
from raylm.storage.paths import to_location
from raylm.storage.urls import hide_secrets
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.ranking import Ranking, label_settings
from raylm.tuning.space import OPTIMIZER_KEY, read_positive_number
from raylm.tuning.sweep_dir import BEST_FILE, SweepDir
from raylm.tuning.trials import Trial, describe_states, locate_trial, rank_trials
from raylm.utils.formatting import quote_argument

SweepState = Literal["running", "interrupted", "ended"]
_MAX_CURVES = 10
"""The charts have this many colors."""
_LOG_AXIS_RATIO = 8


@dataclass(frozen=True, slots=True)
class ListedTrial:
    """A trial with the report that ranks it. `run_dir` is None if it hasn't started."""

    number: int
    run_dir: Path | None
    state: str
    reason: str
    best: TrialReport | None
    settings: dict[str, str]


@dataclass(frozen=True, slots=True)
class Winner:
    """The trial that a sweep chose when it ended.

    Attributes:
        config: Where best.yaml is.
        serve_command: Empty unless its model has been exported.
    """

    trial: ListedTrial
    config: str
    serve_command: str


@dataclass(frozen=True, slots=True)
class ListedSweep:
    """A sweep and its trials, best first. It only has a `winner` once it has ended."""

    name: str
    state: SweepState
    resume_command: str
    mode: str
    ranking: Ranking
    trials: list[ListedTrial]
    winner: Winner | None

    @property
    def notes(self) -> list[str]:
        """The ranking's advice. Until the sweep ends, there's none, since its next trial may do just that."""
        return self.ranking.notes if self.state == "ended" else []

    @property
    def states(self) -> str:
        """The number of trials in each state: `3 finished, 1 failed`."""
        return describe_states([trial.state for trial in self.trials])

    @property
    def setting_keys(self) -> list[str]:
        """Every setting that appears in a trial."""
        return list(dict.fromkeys(key for trial in self.trials for key in trial.settings))

    @property
    def charted(self) -> list[ListedTrial]:
        """The trials to plot: each ranking row's best trial, then the next best overall. Sorted by number, so that a
        trial keeps its color when its rank changes."""
        leaders = {row.trials[0] for row in self.ranking.rows if row.values}
        started = [trial for trial in self.trials if trial.run_dir]
        started.sort(key=lambda trial: trial.number not in leaders)
        return sorted(started[:_MAX_CURVES], key=lambda trial: trial.number)

    def dump_setting_charts(self) -> str:
        """Returns the JSON for <raylm-settings> in charts.js: the metric against each setting that varies."""
        groups = self.ranking.groups
        labels = [label_settings(group.settings, groups) for group in groups]
        charts: list[dict[str, object]] = []
        for key in dict.fromkeys(key for group in groups for key in group.settings):
            tried = [(group, label) for group, label in zip(groups, labels, strict=True) if key in label]
            if len({label[key] for _, label in tried}) < 2:
                continue
            settings = [group.settings for group, _ in tried]
            is_numeric = all(type(one[key]) in (int, float) for one in settings)
            is_rate = is_numeric and key == LEARNING_RATE_KEY
            axis = "linear" if is_numeric else "category"
            if all(read_positive_number(one, key) for one in settings):
                numbers = [one[key] for one in settings]
                axis = "log" if is_rate or max(numbers) >= _LOG_AXIS_RATIO * min(numbers) else axis
            series: dict[str, list[dict[str, object]]] = {}
            for group, label in tried:
                if group.values or "failed" in group.states:
                    position = group.settings[key] if is_numeric else label[key]
                    point = {"x": position, "y": group.value, "seeds": group.values, "settings": label}
                    series.setdefault(label.get(OPTIMIZER_KEY, "") if is_rate else "", []).append(point)
            chart = {"key": key, "axis": axis, "has_lines": is_rate, "series": list(series.items())}
            charts.insert(0 if is_rate else len(charts), chart)
        return to_json({"metric": self.ranking.metric, "mode": self.mode, "charts": charts}).decode()


def list_sweep(
    name: str, sweep_dir: SweepDir, trials: Collection[Trial], ranking: Ranking, mode: str, state: SweepState
) -> ListedSweep:
    """Collects a sweep's trials and their current states for display."""
    listed = []
    for trial in rank_trials(trials, ranking.metric, mode):
        run_dir = locate_trial(sweep_dir.path, trial.number)
        trial_state: str = trial.state
        if state == "running" and not trial.has_ended:
            trial_state = "running" if is_locked(run_dir / MARKER) else "waiting"
        listed.append(
            ListedTrial(
                number=trial.number,
                run_dir=run_dir if (run_dir / CONFIG_FILE).is_file() else None,
                state=trial_state,
                reason=trial.reason,
                best=trial.find_best_report(ranking.metric, mode),
                settings=label_settings(hide_secrets(flatten_overrides(trial.settings)), ranking.groups),
            )
        )
    resume_command = f"raylm sweep --resume {quote_argument(hide_secrets(str(sweep_dir)))}"
    winner = _find_winner(sweep_dir, listed) if state == "ended" else None
    return ListedSweep(name, state, resume_command, mode, ranking, listed, winner)


def write_sweep_report(
    sweep_dir: SweepDir, trials: Collection[Trial], ranking: Ranking, mode: str, *, is_interrupted: bool = False
) -> Path:
    """Writes report.html into a sweep's folder, and returns its path."""
    from raylm.reports.curves import build_panels, read_series  # imports PyArrow
    from raylm.reports.run_report import write_run_report

    folder = sweep_dir.path
    sweep = list_sweep(folder.name, sweep_dir, trials, ranking, mode, "interrupted" if is_interrupted else "ended")
    series = {f"trial {trial.number}": read_series(locate_trial(folder, trial.number)) for trial in sweep.charted}
    if sweep.winner and not sweep_dir.uri:  # trials write no reports, since each has its own copy of the chart library
        with suppress(RunDirError):
            write_run_report(sweep_dir.locate_trial(sweep.winner.trial.number))
    pages = {trial.number: trial.run_dir / "report.html" for trial in sweep.trials if trial.run_dir}
    body = render(
        "tuning/report.html.jinja",
        sweep=sweep,
        urls={number: page.relative_to(folder).as_posix() for number, page in pages.items() if page.is_file()},
        panels=to_json(build_panels(series)).decode(),
    )
    return write_report(folder, f"Sweep {folder.name}", body, has_charts=True)


def _find_winner(sweep_dir: SweepDir, trials: Collection[ListedTrial]) -> Winner | None:
    """Follows `best`, so that a page names the model that commands load for the sweep."""
    best = follow_best(sweep_dir.store / BEST).resolve()
    for trial in trials:
        run = sweep_dir.locate_trial(trial.number)
        if trial.best and best.name == run.path.name:
            has_model = (run.store / run.export.name / "config.json").is_file()
            serve_command = f"raylm serve {quote_argument(hide_secrets(str(sweep_dir)))}" if has_model else ""
            return Winner(trial, hide_secrets(to_location(sweep_dir.store / BEST_FILE)), serve_command)
    return None
