"""Suggested settings depend only on the seed, the trial number and the journal."""

import math
from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.tuning.journal import SweepState, Trial, TrialReport
from raylm.tuning.search import Search
from raylm.tuning.trial_configs import TrialConfigs

BASE = {"model": {"path": "m"}, "data": {"train": "d"}}


def make_trial_configs(**settings: Any) -> TrialConfigs:
    config = load_config(
        SweepConfig,
        {
            "base": BASE,
            "space": {"optimizer.learning_rate": {"loguniform": [1e-5, 1e-1]}},
            "budget": {"trials": 30},
            **settings,
        },
    )
    return TrialConfigs(config, Path("sweep"))


def report(value: float, step: int = 10) -> TrialReport:
    return TrialReport(step, value, 10, 0)


def run(trial_configs: TrialConfigs, objective: Any, count: int, *, until: int | None = None) -> list[Trial]:
    """Runs `count` trials in sequence. until: number of trials after which the search is created again, as if the sweep
    was resumed."""
    search = Search(trial_configs)
    state = SweepState()
    for number in range(count):
        if number == until:
            search = Search(trial_configs)
        settings = search.suggest(number, state)
        assert settings is not None
        state.trials[number] = Trial(number, settings, "finished", reports=[report(objective(settings))])
    return list(state.trials.values())


def test_random_settings_depend_only_on_seed_and_trial_number() -> None:
    search = Search(make_trial_configs())
    first = [search.suggest(number, SweepState()) for number in range(5)]
    assert [Search(make_trial_configs()).suggest(number, SweepState()) for number in (4, 0)] == [first[4], first[0]]
    assert Search(make_trial_configs(seed=1)).suggest(0, SweepState()) != first[0]
    assert len({str(settings) for settings in first}) == 5


def test_a_grid_search_ends_after_all_combinations() -> None:
    space = {"optimizer.learning_rate": {"loguniform": [1e-4, 1e-2], "points": 3}}
    search = Search(make_trial_configs(space=space, search="grid"))
    assert search.num_trials == 3
    assert search.suggest(2, SweepState()) == {"optimizer.learning_rate": 0.01}
    assert search.suggest(3, SweepState()) is None


@pytest.mark.parametrize("scheduler", ["none", "asha"])
def test_a_grid_is_shuffled_if_the_scheduler_compares_with_earlier_trials(scheduler: str) -> None:
    rates = [float(number) for number in range(1, 11)]
    space = {"optimizer.learning_rate": {"choice": rates}}

    def order(seed: int) -> list[float]:
        search = Search(make_trial_configs(space=space, search="grid", scheduler=scheduler, seed=seed))
        points = [search.suggest(number, SweepState()) for number in range(10)]
        return [point["optimizer.learning_rate"] for point in points if point]

    assert sorted(order(0)) == rates
    assert (order(0) == rates) == (scheduler == "none")
    assert order(0) == order(0)
    assert (order(0) == order(1)) == (scheduler == "none")


def test_a_resumed_tpe_search_suggests_the_same_trials() -> None:
    trial_configs = make_trial_configs(search={"name": "optuna", "startup_trials": 3})

    def objective(settings: Any) -> float:
        return float(settings["optimizer.learning_rate"])

    whole = run(trial_configs, objective, 10)
    resumed = run(trial_configs, objective, 10, until=4)
    assert [trial.settings for trial in whole] == [trial.settings for trial in resumed]
    assert len({str(trial.settings) for trial in whole}) == 10


def test_tpe_finds_good_learning_rates() -> None:
    trial_configs = make_trial_configs(search={"name": "optuna", "startup_trials": 6})

    def objective(settings: Any) -> float:
        return abs(math.log10(settings["optimizer.learning_rate"]) + 2.0)

    trials = run(trial_configs, objective, 24)
    late = [objective(trial.settings) for trial in trials[12:]]
    assert sum(late) / len(late) < 0.65  # the mean of random draws is (3 x 1.5 + 1 x 0.5) / 4 = 1.25


@pytest.mark.parametrize("has_report", [False, True])
def test_tpe_avoids_settings_that_fail(has_report: bool) -> None:
    """Losses are best just below the rate at which trainings diverge. Random draws would fail in half of the trials."""
    trial_configs = make_trial_configs(
        space={"optimizer.learning_rate": {"loguniform": [1e-5, 1.0]}}, search={"name": "optuna", "startup_trials": 6}
    )
    search = Search(trial_configs)
    state = SweepState()
    for number in range(30):
        settings = search.suggest(number, state)
        assert settings is not None
        rate = math.log10(settings["optimizer.learning_rate"])
        reports = [report((rate + 2.6) ** 2 + 1.0)] if rate < -2.5 or has_report else []
        state.trials[number] = Trial(number, settings, "failed" if rate > -2.5 else "finished", reports=reports)
    states = [trial.state for trial in state.trials.values()][6:]
    assert states.count("failed") <= 12


def test_tpe_supports_conditions_choices_and_running_trials() -> None:
    space = {
        "optimizer.name": {"choice": ["adamw", "sgd"]},
        "optimizer.learning_rate": "suggested",
        "optimizer.weight_decay": {"choice": [0.0, 0.1], "when": {"optimizer.name": "adamw"}},
        "schedule.warmup_steps": {"integers": [0, 4]},
        "data.max_seq_len": {"log_integers": [32, 64]},
    }
    trial_configs = make_trial_configs(space=space, search={"name": "optuna", "startup_trials": 2})
    search = Search(trial_configs)
    state = SweepState()
    for number in range(12):
        settings = search.suggest(number, state)
        assert settings is not None
        assert ("optimizer.weight_decay" in settings) == (settings["optimizer.name"] == "adamw")
        low, high = {"adamw": (1e-6, 1e-4), "sgd": (1e-4, 1e-1)}[settings["optimizer.name"]]
        assert low <= settings["optimizer.learning_rate"] <= high
        ended = ["finished", "failed", "stopped", "running"][number % 4]
        reports = [] if ended == "failed" else [report(1.0 / (1 + number), step) for step in (5, 10)]
        state.trials[number] = Trial(number, settings, ended, reports=reports)
