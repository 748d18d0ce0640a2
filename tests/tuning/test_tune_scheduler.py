"""Schedulers get the sweep's metric, and the ones that a sweep can't honor are refused. test_sweep.py runs them."""

import threading
from pathlib import Path

import pytest
from ray.tune import schedulers
from ray.tune.schedulers import ASHAScheduler, FIFOScheduler, MedianStoppingRule, TrialScheduler

from raylm.cluster.ray_internals import read_tune_arguments
from raylm.errors import ConfigError
from raylm.tuning.tune_objects import build_scheduler
from tests.tuning.support import RATE, make_trial_configs


@pytest.mark.parametrize(
    "original", [MedianStoppingRule(), ASHAScheduler(metric="eval/loss"), ASHAScheduler(mode="max")]
)
def test_a_copy_gets_the_missing_metric_and_mode(original: TrialScheduler, tmp_path: Path) -> None:
    before = read_tune_arguments(original)
    arguments = read_tune_arguments(build_scheduler(make_trial_configs(tmp_path, scheduler=original, mode="max")))
    assert (arguments["metric"], arguments["mode"]) == ("eval/loss", "max")
    assert read_tune_arguments(original) == before


class HasLock(FIFOScheduler):
    def __init__(self) -> None:
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    ("scheduler", "message"),
    [
        (schedulers.PopulationBasedTraining(hyperparam_mutations={RATE: [1, 2]}), "changes a running trial's settings"),
        (schedulers.HyperBandForBOHB(), "HyperBandForBOHB waits for more trials"),
        (schedulers.ResourceChangingScheduler(), "changes a running trial's resources"),
        (MedianStoppingRule(time_attr="steps"), "time_attr='steps', .* or step or"),
        (ASHAScheduler(metric="loss"), "has metric='loss', .* use eval/loss"),
        (ASHAScheduler(mode="max"), "has mode='max', .* use min"),
        (HasLock(), "HasLock cannot be copied"),
    ],
)
def test_a_scheduler_that_a_sweep_cannot_honor_is_refused(scheduler: object, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        build_scheduler(make_trial_configs(tmp_path, scheduler=scheduler))


def test_the_fifo_scheduler_is_no_scheduler(tmp_path: Path) -> None:
    assert make_trial_configs(tmp_path, scheduler=FIFOScheduler()).config.scheduler.name == "none"
