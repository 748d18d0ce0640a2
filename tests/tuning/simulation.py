"""Helpers for tests of searchers and schedulers: sweeps whose trials are only lines in a journal."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.tuning.journal import Journal, SweepState
from raylm.tuning.trial_configs import TrialConfigs

RATE = "optimizer.learning_rate"
SWEEP = {
    "base": {"model": {"path": "m"}, "data": {"train": "d"}, "checkpoint": {"interval_steps": 1}},
    "space": {RATE: {"loguniform": [1e-5, 1e-1]}},
    "budget": {"trials": 30},
}


def make_trial_configs(folder: Path, **overrides: Any) -> TrialConfigs:
    """Returns the trials of a sweep that minimizes train/loss."""
    return TrialConfigs(load_config(SweepConfig, SWEEP, overrides), folder)


def write_events(
    folder: Path,
    number: int,
    losses: Sequence[float] = (),
    *,
    settings: dict[str, Any] | None = None,
    end: str = "",
    num_steps: int = 10,
) -> SweepState:
    """Starts or continues a trial, with a report for each loss. Returns the state of the sweep."""
    with closing(Journal(folder)) as journal:
        if number not in journal.state.trials:
            journal.write("trial", number=number, settings=settings or {})
        journal.write("start", number=number)
        first_step = len(journal.state.trials[number].reports) + 1
        for step, loss in enumerate(losses, start=first_step):
            journal.write("report", number=number, step=step, value=loss, num_steps=num_steps, tokens=7 * step)
        if end:
            journal.write("end", number=number, state=end, reason="", is_lost=False)
        return journal.state
