"""raylm's own searches, new and resumed."""

import math
import shutil
from pathlib import Path

import pytest
from ray.tune.search.optuna import OptunaSearch

from raylm.tuning.search import build_searcher, preview_trials
from raylm.tuning.space import Settings
from tests.tuning.support import RATE, make_trial_configs, run_search

TPE = {"name": "optuna", "startup_trials": 6}


def test_random_settings_depend_only_on_the_seed(tmp_path: Path) -> None:
    whole = [trial.settings[RATE] for trial in run_search(tmp_path / "whole", 5)]
    run_search(tmp_path, 3)
    shutil.rmtree(tmp_path / "trials/0001")
    resumed = {trial.number: trial.settings[RATE] for trial in run_search(tmp_path, 5)}
    assert resumed == dict(enumerate(whole))
    assert len({*whole, run_search(tmp_path / "other", 2, seed=1)[1].settings[RATE]}) == 6


@pytest.mark.parametrize("search", ["random", "optuna"])
@pytest.mark.parametrize(
    ("rates", "decays", "starts_with_base"),
    [
        ("suggested", [0.5, 0.1], True),
        ({"loguniform": [1e-5, 1]}, {"uniform": [0, 0.3], "multiple_of": 0.1}, True),
        ({"loguniform": [2e-5, 1]}, [0.5, 0.1], False),
        ("suggested", {"uniform": [0, 0.4], "multiple_of": 0.2}, False),
    ],
)
def test_a_search_starts_with_the_base_if_the_space_contains_it(
    search: str, rates: object, decays: object, starts_with_base: bool, tmp_path: Path
) -> None:
    """The default rate for full training is 1e-5."""
    settings = {"search": search, "space": {RATE: rates, "weight_decay": decays}, "base.weight_decay": 0.1}
    run_search(tmp_path, 1, **settings)
    is_base = [
        trial.settings == {RATE: 1e-5, "optimizer.weight_decay": 0.1} for trial in run_search(tmp_path, 3, **settings)
    ]
    assert is_base == [starts_with_base, False, False]


@pytest.mark.parametrize("scheduler", ["none", "asha"])
def test_a_grid_has_each_point_once_and_is_shuffled_for_a_scheduler(scheduler: str, tmp_path: Path) -> None:
    rates = list(range(1, 11))
    for count in (4, 30):
        trials = run_search(tmp_path, count, space={RATE: {"choice": rates}}, search="grid", scheduler=scheduler)
    order = [trial.settings[RATE] for trial in trials]
    assert sorted(order) == rates
    assert (order == rates) == (scheduler == "none")


def test_tpe_learns_from_earlier_attempts(mode: str, tmp_path: Path) -> None:
    """No attempt adds enough trials to get past the random startup by itself."""

    def objective(settings: Settings) -> float:
        return abs(math.log10(settings[RATE]) + 2.0)

    for count in range(3, 25, 3):
        trials = run_search(tmp_path, count, objective, search=TPE, mode=mode)
    assert len({trial.settings[RATE] for trial in trials}) == 24
    assert sum(objective(trial.settings) for trial in trials[12:]) / 12 < 0.75  # random points average 1.25


def test_tpe_avoids_settings_that_fail(mode: str, tmp_path: Path) -> None:
    """Losses are best just below the rate that diverges. Half of all random points would fail."""

    def objective(settings: Settings) -> float | None:
        exponent = math.log10(settings[RATE])
        return (exponent + 2.6) ** 2 + 1.0 if exponent < -2.5 else None

    trials = run_search(tmp_path, 30, objective, search=TPE, mode=mode, space={RATE: {"loguniform": [1e-5, 1.0]}})
    assert [trial.state for trial in trials[6:]].count("failed") < 12


def test_tpe_resumes_with_conditions_choices_and_multiples(tmp_path: Path) -> None:
    space = {
        "optimizer.name": {"choice": ["adamw", "sgd"]},
        RATE: "suggested",
        "optimizer.weight_decay": {"loguniform": [0.1, 0.3], "multiple_of": 0.1, "when": {"optimizer.name": "adamw"}},
        "data.train": {"choice": [Path("/a/b"), ["/a/b", "/a/c"]]},
        "data.max_seq_len": {"log_integers": [32, 64]},
    }
    run_search(tmp_path, 6, space=space, search=TPE)
    for trial in run_search(tmp_path, 12, space=space, search=TPE):
        is_adamw = trial.settings["optimizer.name"] == "adamw"
        assert trial.settings.get("optimizer.weight_decay") in ((0.1, 0.2, 0.3) if is_adamw else (None,))
        low, high = (1e-6, 1e-4) if is_adamw else (1e-4, 1e-1)
        assert low <= trial.settings[RATE] <= high


def test_tpe_starts_with_random_trials_that_depend_only_on_the_seed(tmp_path: Path) -> None:
    def search(mode: str, sign: int, seed: int) -> list[float]:
        folder = tmp_path / f"{mode}{sign}{seed}"
        trials = run_search(folder, 7, lambda settings: sign * settings[RATE], search=TPE, mode=mode, seed=seed)
        return [trial.settings[RATE] for trial in trials]

    prefers_low = search("min", 1, seed=1)
    prefers_high = search("min", -1, seed=1)
    assert prefers_low[:6] == prefers_high[:6]
    assert prefers_low[6] < prefers_high[6]
    assert search("max", 1, seed=1) == prefers_low
    assert set(search("min", 1, seed=2)[1:]).isdisjoint(prefers_low)


@pytest.mark.parametrize("search", ["grid", "random", "optuna"])
def test_the_preview_has_the_trials_that_run_and_conditions_see_the_base(search: str, tmp_path: Path) -> None:
    space = {RATE: {"choice": [1, 2, 3, 4], "when": {"training.method": "full"}}}
    preview = preview_trials(make_trial_configs(tmp_path, search=search, space=space, trials=3))
    assert [list(settings) for settings in preview] == [[RATE]] * 3
    assert [trial.settings for trial in run_search(tmp_path, 3, search=search, space=space)] == preview


@pytest.mark.parametrize("dimension", [{}, {"multiple_of": 2}])
def test_tpe_draws_logarithmic_integers_and_repeats_them_on_resume(dimension: dict[str, int], tmp_path: Path) -> None:
    settings = {"search": "optuna", "space": {"run.seed": {"log_integers": [2, 10**9], **dimension}}}
    trials = run_search(tmp_path, 8, **settings)
    assert {type(trial.settings["run.seed"]) for trial in trials} == {int}
    assert min(trial.settings["run.seed"] for trial in trials) < 10**5
    searcher = build_searcher(make_trial_configs(tmp_path, **settings), dict(enumerate(trials)))
    assert [searcher.suggest(str(trial.number)) for trial in trials] == [trial.settings for trial in trials]


def test_a_users_searcher_gets_the_metric_and_mode(mode: str, tmp_path: Path) -> None:
    configs = make_trial_configs(tmp_path, search=OptunaSearch(), metric="train/grad_norm", mode=mode)
    searcher = build_searcher(configs, {})
    assert (searcher.metric, searcher.mode) == ("train/grad_norm", mode)
