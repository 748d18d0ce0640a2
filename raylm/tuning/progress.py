"""Progress display of a running sweep: a summary and a table of its trials.

The step of a running trial is read from its run directory, because a trial reports to the sweep only every few steps.
"""

import time
from typing import TYPE_CHECKING, Any

from raylm.runs.metrics import EVENTS_FILE, METRICS_FILE, JsonlTail, read_events
from raylm.runs.worker_log import WorkerLog
from raylm.tuning.journal import SweepState, Trial
from raylm.tuning.space import format_settings
from raylm.utils.formatting import align_columns, format_count, format_duration

if TYPE_CHECKING:
    from raylm.tuning.controller import SweepController

MAX_ROWS = 20


class SweepProgress:
    """Formats the state of a sweep as lines of text."""

    def __init__(self, controller: "SweepController") -> None:
        self._controller = controller
        self._metrics: dict[int, tuple[JsonlTail, dict[str, Any]]] = {}
        """Trial -> its metrics.jsonl, and the newest value of each metric."""
        self._warnings: dict[int, tuple[JsonlTail, WorkerLog]] = {}
        """Trial that has run in this attempt -> its events.jsonl, and the log of its warnings."""
        self._start_time = time.time()

    def format_lines(self) -> list[str]:
        """Returns the summary and a row for each trial: running ones first, then the best of the others. Logs
        the warnings of workers as they arrive."""
        mode = self._controller.config.mode
        state = SweepState(dict(self._controller.state.trials))  # a copy, because trials are added meanwhile
        trials = sorted(state.rank_trials(mode), key=lambda trial: trial.state != "running")[:MAX_ROWS]
        self._log_warnings(state)
        rows = [self._format_row(trial, mode) for trial in trials]
        return [
            self._format_summary(state),
            *align_columns([["trial", "state", "step", "best", "left", "settings"], *rows]),
        ]

    def _log_warnings(self, state: SweepState) -> None:
        for number, trial in state.trials.items():
            if trial.state == "running" and number not in self._warnings:
                events = JsonlTail(self._controller.trial_dir(number) / EVENTS_FILE, from_start=True)
                self._warnings[number] = (events, WorkerLog(f"trial {number}: "))
        for events, log in self._warnings.values():
            for event in events.read():
                if "warning" in event and event["time"] >= self._start_time:
                    log.show(event)

    def _format_row(self, trial: Trial, mode: str) -> list[str]:
        best = trial.find_best_report(mode)
        step = trial.last.step if trial.last else 0
        state = trial.state
        time_left = ""
        if state == "running":
            run_dir = self._controller.trial_dir(trial.number)
            tail, newest = self._metrics.setdefault(
                trial.number, (JsonlTail(run_dir / METRICS_FILE, from_start=True), {})
            )
            for line in tail.read():
                newest.update(line)
            step = max(step, newest.get("step", 0))
            if not step:
                state = next((event["phase"] for event in reversed(read_events(run_dir))), "starting its workers")
            elif trial.last and "train/step_s" in newest:
                time_left = format_duration((trial.last.num_steps - step) * newest["train/step_s"])
        steps = f"{step}/{trial.last.num_steps}" if trial.last else str(step)
        return [
            str(trial.number),
            state,
            steps,
            f"{best.value:.4g}" if best else "",
            time_left,
            format_settings(trial.settings),
        ]

    def _format_summary(self, state: SweepState) -> str:
        """Returns the number of trials by state, and the best trial."""
        total = self._controller.num_trials
        states = sorted(trial.state for trial in state.trials.values())
        parts = ", ".join(f"{states.count(name)} {name}" for name in dict.fromkeys(states)) or "none yet"
        planned = f"of {format_count(total, 'trial')}" if total else "trials"
        text = f"{len(states)} {planned}: {parts}"
        if best := state.find_best(self._controller.config.mode):
            trial, report = best
            text += f"; best {report.value:.4g} (trial {trial.number}, step {report.step})"
        return text
