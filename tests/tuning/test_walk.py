"""The walk over learning rates, with trials that only compute a number."""

import math
import random
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from ray.tune.search import Searcher

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError
from raylm.training.resolve import resolve
from raylm.tuning.ranking import build_ranking
from raylm.tuning.ray_tune import ResumingSearcher
from raylm.tuning.results import finish_sweep
from raylm.tuning.space import Settings
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, find_best, read_trials, write_trial
from tests.tuning.support import RATE, SWEEP, load_sweep, make_recorder, make_reports

Objective = Callable[[Settings], float | None]
"""Returns a trial's loss: NaN if it diverges, and None if it fails otherwise."""
NAME = "optimizer.name"
BEST_RATES = {"adamw": 1e-3, "lion": 1e-8, "sgd": 3e-2}
"""The defaults are 1e-5, 1.7e-6 and 0.0032."""


def distance(settings: Settings, best_rate: float) -> float:
    return abs(math.log(settings[RATE] / best_rate))


def by_optimizer(settings: Settings) -> float:
    return distance(settings, BEST_RATES[settings[NAME]])


def make_configs(folder: Path, **overrides: object) -> TrialConfigs:
    return TrialConfigs(load_config(SweepConfig, {"base": SWEEP["base"]}, overrides), SweepDir(folder))


def walk(
    folder: Path,
    objective: Objective,
    *,
    slots: int = 1,
    order: int = 0,
    kill_after: float = math.inf,
    retry_failed: bool = False,
    has_losses: bool = False,
    **overrides: object,
) -> list[Trial]:
    """Runs or resumes a sweep with up to `slots` trials at a time, which end in a random order."""
    recorder = make_recorder(make_configs(folder, **overrides))
    searcher = ResumingSearcher(recorder)
    rng = random.Random(order)
    running: list[str] = []
    suggestion = None
    while (suggestion != Searcher.FINISHED or running) and kill_after:
        while suggestion != Searcher.FINISHED and len(running) < slots:
            suggestion = searcher.suggest(trial_id := str(len(searcher.numbers)))
            if not isinstance(suggestion, dict):
                break
            running.append(trial_id)
        assert running or suggestion == Searcher.FINISHED, "Tune would wait forever"
        if running:
            trial = recorder.trials[int(running.pop(rng.randrange(len(running))))]
            if not trial.has_ended or retry_failed:
                end_trial(trial, objective(trial.settings), recorder.configs.config.mode, has_losses=has_losses)
                write_trial(folder, trial)
            searcher.on_trial_complete(str(trial.number), error=trial.state == "failed")
            kill_after -= 1
    return list(read_trials(folder).values())


def end_trial(trial: Trial, loss: float | None, mode: str, *, has_losses: bool = False) -> None:
    """A trial that fails has reported the best score of all before. Any validation loss is lowest at 1e-2."""
    trial.has_diverged = loss is not None and math.isnan(loss)
    has_failed = loss is None or trial.has_diverged
    trial.state = "failed" if has_failed else "finished"
    (report,) = make_reports([-1.0 if has_failed else loss], mode)
    trial.reports = [replace(report, tie_break=distance(trial.settings, 1e-2) if has_losses else 0.0)]


def list_points(trials: list[Trial]) -> list[str]:
    return sorted(str(trial.settings) for trial in trials)


@pytest.mark.parametrize(
    ("objective", "rates", "best"),
    [
        pytest.param(lambda one: distance(one, 1e-3), [], 1e-3, id="the default is best"),
        pytest.param(lambda one: distance(one, 1e-2), [9e-3, 0.027], 9e-3, id="up"),
        pytest.param(lambda one: distance(one, 3e-4), [1.1e-4], 3.3e-4, id="down"),
        pytest.param(lambda one: -one[RATE], [9e-3, 0.027, 0.081], 0.081, id="at most six"),
        pytest.param(lambda one: 1.0, [], 1e-3, id="all tied"),
        pytest.param(lambda one: -min(1 / one[RATE], 2e3), [1.1e-4], 3.3e-4, id="a tie below"),
        pytest.param(lambda one: math.nan if one[RATE] > 2e-5 else 1, [1.1e-4, 3.7e-5, 1.2e-5], 1.2e-5, id="five NaN"),
        pytest.param(lambda one: -min(one[RATE], 3e-3), [9e-3], 3e-3, id="a tie above"),
        pytest.param(lambda one: math.nan if one[RATE] > 5e-3 else -one[RATE], [9e-3], 3e-3, id="one diverges"),
        pytest.param(lambda one: math.nan if one[RATE] > 2e-4 else -one[RATE], [1.1e-4, 3.7e-5], 1.1e-4, id="all do"),
        pytest.param(lambda one: None if one[RATE] < 5e-4 else -one[RATE], [], 3e-3, id="another failure"),
    ],
)
def test_it_steps_until_the_best_rate_lies_between_two_others(
    objective: Objective, rates: list[float], best: float, mode: str, tmp_path: Path
) -> None:
    trials = walk(tmp_path, objective, learning_rate=1e-3, mode=mode)
    assert [trial.settings for trial in trials] == [{RATE: rate} for rate in [1e-3, 3e-3, 3.3e-4, *rates]]
    winner, _ = find_best(trials, "eval/loss", mode)
    assert winner.settings[RATE] == best


@pytest.mark.parametrize(
    ("space", "best"), [({}, 9e-3), ({"weight_decay": [0, 0.1]}, 9e-3), ({"data.max_seq_len": [64, 128]}, 1e-3)]
)
def test_tied_scores_follow_the_validation_loss_if_it_is_comparable(
    space: dict[str, object], best: float, mode: str, tmp_path: Path
) -> None:
    trials = walk(tmp_path, lambda one: 1.0, has_losses=True, learning_rate=1e-3, mode=mode, space=space)
    winner, _ = find_best(trials, "eval/loss", mode)
    assert winner.settings[RATE] == best
    assert build_ranking(trials, "eval/loss", mode, {}).rows[0].trials == [winner.number]


def test_a_tie_in_a_grid_goes_to_the_rate_nearest_the_default(tmp_path: Path) -> None:
    trials = walk(tmp_path, lambda one: 1.0, learning_rate=[1e-7, 1e-3, 2e-5])
    assert find_best(trials, "eval/loss", "min")[0].settings == {RATE: 2e-5}


@pytest.mark.parametrize(("outcome", "is_cut_short"), [(None, True), (math.nan, False)])
def test_the_summary_says_if_a_failure_cut_the_walk_short(
    outcome: float | None, is_cut_short: bool, tmp_path: Path
) -> None:
    trials = walk(tmp_path, lambda one: outcome if one[RATE] > 5e-5 else -one[RATE])
    result = finish_sweep(make_configs(tmp_path, export_best=False), trials, interrupted=False)
    assert result.is_cut_short == ("--retry-failed" in str(result)) == is_cut_short


@pytest.mark.parametrize("limit", [{}, {"trials": 13}, {"max_rates": 2}])
def test_neither_timing_nor_a_kill_changes_the_trials(limit: dict[str, int], tmp_path: Path) -> None:
    settings = {"optimizer": list(BEST_RATES), **limit}
    serial = walk(tmp_path / "serial", by_optimizer, **settings)
    assert len(serial) == {"": 17, "trials": 13, "max_rates": 6}["".join(limit)]
    for order in range(8):
        folder = tmp_path / str(order)
        walk(folder, by_optimizer, slots=1 + order, order=order, kill_after=2 * order, **settings)
        assert list_points(walk(folder, by_optimizer, slots=3, order=order, **settings)) == list_points(serial)


def test_the_first_rates_run_at_once_and_no_combination_waits_for_another(tmp_path: Path) -> None:
    recorder = make_recorder(make_configs(tmp_path, optimizer=["adamw", "sgd"]))
    searcher = ResumingSearcher(recorder)
    assert [searcher.suggest(str(number)) is None for number in range(7)] == [False] * 6 + [True]
    for trial in recorder.trials.values():
        if trial.settings[NAME] == "sgd":
            end_trial(trial, by_optimizer(trial.settings), "min")
            searcher.on_trial_complete(str(trial.number))
    assert [searcher.suggest(trial_id) for trial_id in "67"] == [{NAME: "sgd", RATE: 0.029}, None]


def test_a_failure_only_ends_its_own_combination_until_it_is_retried(tmp_path: Path) -> None:
    settings = {"optimizer": ["adamw", "sgd"], "slots": 2}
    trials = walk(tmp_path, lambda one: None if one[NAME] == "sgd" else by_optimizer(one), **settings)
    assert [trial.settings[NAME] for trial in trials].count("sgd") == 3
    assert len(trials) == 9
    cut_short = walk(tmp_path / "short", lambda one: None if one[RATE] > 5e-5 else -one[RATE])
    assert len(build_ranking(cut_short, "eval/loss", "min", {}).notes) == 2, "a failed rate isn't known to be worse"
    whole = list_points(walk(tmp_path / "whole", by_optimizer, **settings))
    assert list_points(walk(tmp_path, by_optimizer, retry_failed=True, **settings)) == whole
    shutil.rmtree(tmp_path / "trials/0003")
    assert list_points(walk(tmp_path, by_optimizer, **settings)) == whole


def test_seeds_share_a_walk_that_follows_their_mean(tmp_path: Path) -> None:
    """Seed 0 alone would go down."""
    trials = walk(
        tmp_path, lambda one: distance(one, [1e-6, 3e-5][one["run.seed"]]) * (1 + one["run.seed"]), seed=[0, 1]
    )
    assert [trial.settings[RATE] for trial in trials] == [rate for rate in (1e-5, 3e-5, 3.3e-6, 9e-5) for _ in range(2)]


def test_a_walk_that_ends_at_its_limit_is_flagged_even_if_another_went_further(tmp_path: Path) -> None:
    def objective(settings: Settings) -> float:
        return -settings[RATE] if settings["optimizer.weight_decay"] else 1 + distance(settings, 1e-2)

    starts = [{"choice": [1e-2], "when": {"optimizer.weight_decay": 0}}]
    settings = {"space": {"weight_decay": [0, 0.1], RATE: starts}}
    space = make_configs(tmp_path, **settings).config.space
    assert len(build_ranking(walk(tmp_path, objective, **settings), "eval/loss", "min", space).notes) == 2


@pytest.mark.parametrize(
    ("optimizers", "rate", "starts"),
    [
        (["adamw", "sgd"], "auto", [1e-5, 3.2e-3]),
        (["adamw", "sgd"], 0.5, [0.5, 3.2e-3]),
        (["adamw", "sgd", "my.py:Opt"], 0.5, [1e-5, 3.2e-3, 0.5]),
        ("sgd", 0.5, [0.5]),
        ("my.py:Opt", 0.5, [0.5]),
    ],
)
def test_a_given_rate_is_the_start_for_the_optimizer_that_it_was_meant_for(
    optimizers: object, rate: object, starts: list[float], tmp_path: Path
) -> None:
    points = make_configs(tmp_path, optimizer=optimizers, learning_rate=rate).build_grid()
    assert [point[RATE] for point in points] == starts


@pytest.mark.parametrize(("optimizers", "rate"), [(["adamw", "my.py:Opt"], "auto"), (["lion", "sgd"], 0.5)])
def test_a_missing_or_unused_rate_is_refused(optimizers: list[str], rate: object, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        make_configs(tmp_path, optimizer=optimizers, learning_rate=rate).check()
    assert RATE in caught.value.where


def test_it_starts_from_the_rate_that_train_would_use(sweep: dict[str, object]) -> None:
    space = {"training.method": ["lora", "full"], NAME: ["adamw", "sgd"]}
    configs = load_sweep(sweep | {"space": space, "search": "walk"}, {"learning_rate": "auto"})
    for point in configs.build_grid():
        assert point[RATE] == resolve(configs.merge(point | {RATE: "auto"})).config.optimizer.learning_rate
