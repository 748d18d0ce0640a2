"""Schedulers of Ray Tune get the reports of all attempts, and those that a sweep cannot honor are refused."""

import copy
import random
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from ray.tune import schedulers
from ray.tune.schedulers import ASHAScheduler, FIFOScheduler, MedianStoppingRule

from raylm.errors import ConfigError
from raylm.tuning.tune_scheduler import TuneScheduler, check_scheduler
from tests.tuning.simulation import RATE, make_trial_configs, write_events


def test_asha_compares_with_trials_of_earlier_attempts(tmp_path: Path) -> None:
    trial_configs = make_trial_configs(tmp_path, scheduler="asha")
    assert not TuneScheduler(trial_configs).should_stop(0, write_events(tmp_path, 0, [0.4]))
    assert not TuneScheduler(trial_configs).should_stop(1, write_events(tmp_path, 1, [0.1], end="failed"))
    assert TuneScheduler(trial_configs).should_stop(2, write_events(tmp_path, 2, [0.4]))
    assert not TuneScheduler(trial_configs).should_stop(3, write_events(tmp_path, 3, [0.05]))


def test_trials_of_different_length_are_compared_at_equal_progress(tmp_path: Path) -> None:
    """The only rung is at half of the steps: step 5 of the former trial, and step 2 of the new ones."""
    scheduler = TuneScheduler(make_trial_configs(tmp_path, scheduler={"name": "asha", "grace_percent": 50}))
    write_events(tmp_path, 0, [0.9, 0.9, 0.9, 0.9, 0.1], end="finished")
    assert not scheduler.should_stop(1, write_events(tmp_path, 1, [0.5], num_steps=4))
    assert scheduler.should_stop(1, write_events(tmp_path, 1, [0.5], num_steps=4))
    assert not scheduler.should_stop(2, write_events(tmp_path, 2, [0.5, 0.05], num_steps=4))


class ReferenceTrial:
    def __init__(self, number: int) -> None:
        self.trial_id = str(number)


@pytest.mark.parametrize("mode", ["min", "max"])
@pytest.mark.parametrize(
    "scheduler",
    [
        ASHAScheduler(reduction_factor=2),
        MedianStoppingRule(time_attr="step", metric="train/loss", grace_period=2, min_samples_required=2),
    ],
)
def test_decisions_are_those_of_the_object_itself(scheduler: Any, mode: str, tmp_path: Path) -> None:
    """Six trials run at the same time, and the sweep is resumed after their second report."""
    reference = copy.deepcopy(scheduler)
    assert reference.set_search_properties(None if scheduler.metric else "train/loss", mode)
    controller = SimpleNamespace(get_live_trials=list)
    running = {number: ReferenceTrial(number) for number in range(6)}
    for trial in running.values():
        reference.on_trial_add(controller, trial)
    trial_configs = make_trial_configs(tmp_path, scheduler=scheduler, mode=mode)
    check_scheduler(trial_configs)
    rng = random.Random(1)
    for steps in ((1, 2), (3, 4)):
        attempt = TuneScheduler(trial_configs)
        for step in steps:
            for number, trial in list(running.items()):
                loss = rng.random()
                result = {"train/loss": loss, "step": step, "training_iteration": step}
                is_stopped = reference.on_trial_result(controller, trial, result) == "STOP"
                assert attempt.should_stop(number, write_events(tmp_path, number, [loss])) == is_stopped
                if is_stopped:
                    reference.on_trial_complete(controller, running.pop(number), result)
                    write_events(tmp_path, number, end="stopped")
    assert 0 < len(running) < 6
    assert "num_stopped=0" in scheduler.debug_string()


def test_a_subclass_gets_the_calls_of_ray_tune_in_order(tmp_path: Path) -> None:
    calls: list[tuple[Any, ...]] = []

    class Threshold(FIFOScheduler):
        def on_trial_add(self, tune_controller: Any, trial: Any) -> None:
            calls.append(("add", trial.trial_id, trial.config))

        def on_trial_result(self, tune_controller: Any, trial: Any, result: dict[str, Any]) -> str:
            calls.append(("result", result["trial_id"], result["tokens"], len(tune_controller.get_live_trials())))
            return self.STOP if result[self.metric] > 1 else self.CONTINUE

        def on_trial_error(self, tune_controller: Any, trial: Any) -> None:
            calls.append(("error", trial.trial_id))

        def on_trial_complete(self, tune_controller: Any, trial: Any, result: dict[str, Any]) -> None:
            calls.append(("complete", trial.trial_id, result["progress"]))

    write_events(tmp_path, 0, [0.5], settings={RATE: 0.1}, end="failed", num_steps=2)
    write_events(tmp_path, 1, [2.0])  # the driver is killed before the trial stops
    write_events(tmp_path, 0, [0.5], end="finished", num_steps=2)  # retried
    state = write_events(tmp_path, 1, [0.5])
    assert TuneScheduler(make_trial_configs(tmp_path, scheduler=Threshold())).should_stop(1, state)
    assert calls == [
        ("add", "0000", {RATE: 0.1}),
        ("result", "0000", 7, 1),
        ("error", "0000"),
        ("add", "0001", {}),
        ("result", "0001", 7, 1),
        ("add", "0000", {RATE: 0.1}),
        ("complete", "0000", 100),
    ]


class PausesBadTrials(ASHAScheduler):
    def on_trial_result(self, tune_controller: Any, trial: Any, result: dict[str, Any]) -> str:
        return super().on_trial_result(tune_controller, trial, result).replace(self.STOP, self.PAUSE)


class NeedsAccuracy(FIFOScheduler):
    def on_trial_result(self, tune_controller: Any, trial: Any, result: dict[str, Any]) -> str:
        return self.STOP if result["accuracy"] < 0.5 else self.CONTINUE


class HasLock(FIFOScheduler):
    def __init__(self) -> None:
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    ("scheduler", "message"),
    [
        (schedulers.PopulationBasedTraining(hyperparam_mutations={RATE: [1, 2]}), "changes the settings of trials"),
        (schedulers.HyperBandScheduler(), "HyperBandScheduler pauses trials"),
        (schedulers.HyperBandForBOHB(), "HyperBandForBOHB pauses trials"),
        (schedulers.ResourceChangingScheduler(), "changes the resources of trials"),
        (MedianStoppingRule(time_attr="step", hard_stop=False), "hard_stop=False pauses trials"),
        (MedianStoppingRule(), "time_attr='time_total_s', which .* Use one of training_iteration, step"),
        (ASHAScheduler(metric="loss"), "has metric='loss', but the sweep has metric='train/loss'"),
        (ASHAScheduler(mode="max"), "has mode='max', but the sweep has mode='min'"),
        (PausesBadTrials(), "PausesBadTrials pauses trials"),
        (NeedsAccuracy(), r"fails on simulated trials with KeyError\('accuracy'\).* results have train/loss"),
        (HasLock(), "HasLock cannot be copied"),
    ],
)
def test_a_scheduler_that_a_sweep_cannot_honor_is_refused(scheduler: object, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        check_scheduler(make_trial_configs(tmp_path, scheduler=scheduler))


def test_the_fifo_scheduler_is_no_scheduler(tmp_path: Path) -> None:
    assert make_trial_configs(tmp_path, scheduler=FIFOScheduler()).config.scheduler.name == "none"
