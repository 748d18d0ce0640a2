"""Schedulers of Ray Tune use the reports of earlier attempts."""

from types import SimpleNamespace
from typing import Any

import pytest

from raylm.config.sweep import SchedulerConfig
from raylm.tuning.journal import SweepState, Trial, TrialReport
from raylm.tuning.ray_tune import make_scheduler

STOP = "STOP"
CONTINUE = "CONTINUE"


def made(name: str, state: SweepState, **settings: Any) -> Any:
    return make_scheduler(SchedulerConfig(name=name, **settings), "min", state)


def past(*values: tuple[str, list[float]]) -> SweepState:
    """Returns trials of 10 steps, with a state and reports at steps 1, 2, …"""
    trials = {}
    for number, (state, losses) in enumerate(values):
        reports = [TrialReport(step, value, 10, 0) for step, value in enumerate(losses, start=1)]
        trials[number] = Trial(number, {}, state, reports=reports)
    return SweepState(trials)


class LiveTrial:
    """The attribute of Ray Tune's trials that these schedulers use."""

    def __init__(self, number: int) -> None:
        self.trial_id = f"t{number}"


def tell(scheduler: Any, number: int, losses: list[float], *, num_steps: int = 10) -> list[str]:
    """Reports losses from step 1 on, and returns the decision of the scheduler for each."""
    waiting = SimpleNamespace(status="PENDING")
    controller = SimpleNamespace(get_live_trials=lambda: [waiting], search_alg=None)
    trial = LiveTrial(number)
    scheduler.on_trial_add(controller, trial)
    reports = [TrialReport(step, value, num_steps, 0) for step, value in enumerate(losses, start=1)]
    return [
        scheduler.on_trial_result(controller, trial, {"progress": report.progress, "value": report.value})
        for report in reports
    ]


def test_asha_compares_with_trials_of_earlier_attempts() -> None:
    former = past(("finished", [0.1] * 9), ("stopped", [0.5]), ("finished", [0.2] * 9), ("failed", [0.0]))
    assert tell(made("asha", SweepState()), 4, [0.4]) == [CONTINUE]
    assert tell(made("asha", former), 4, [0.4]) == [STOP]
    assert tell(made("asha", former), 4, [0.05]) == [CONTINUE]


def test_trials_of_different_length_are_compared_at_equal_progress() -> None:
    """The only rung is at half of the steps: step 5 of the former trial, and step 2 of the new ones."""
    former = past(("finished", [0.9, 0.9, 0.9, 0.9, 0.1]))
    scheduler = made("asha", former, grace_percent=50)
    assert tell(scheduler, 1, [0.5, 0.5], num_steps=4) == [CONTINUE, STOP]
    assert tell(scheduler, 2, [0.5, 0.05], num_steps=4) == [CONTINUE, CONTINUE]


@pytest.mark.parametrize("name", ["none", "asha"])
def test_a_trial_is_never_paused(name: str) -> None:
    """Even if others wait for resources: a pause would only end its processes."""
    assert tell(made(name, past(("finished", [0.5]))), 1, [0.4, 0.4]) == [CONTINUE, CONTINUE]
