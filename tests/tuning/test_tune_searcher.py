"""Searchers of Ray Tune suggest what they would in Tune, also in a resumed sweep."""

import math
from pathlib import Path
from typing import Any

import pytest
from optuna.distributions import FloatDistribution
from optuna.samplers import TPESampler
from optuna.storages import InMemoryStorage
from ray import tune
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Repeater, Searcher
from ray.tune.search.optuna import OptunaSearch

from raylm.errors import ConfigError
from raylm.tuning.ray_tune import ResumingSearcher
from raylm.tuning.search import preview_trials
from raylm.tuning.trials import read_trials
from tests.tuning.support import RATE, SIGNS, make_recorder, make_trial_configs, run_search


def compute_loss(settings: dict[str, Any]) -> float:
    return abs(math.log10(settings[RATE]) + 3)


def run_attempt(folder: Path, count: int, **overrides: Any) -> list[dict[str, Any]]:
    """Adds trials to a sweep, one after the other. Returns their settings."""
    trials = run_search(folder, len(read_trials(folder)) + count, compute_loss, **overrides)
    return [trial.settings for trial in trials][-count:]


def test_a_resumed_searcher_with_a_seed_suggests_what_it_would_without_raylm(mode: str, tmp_path: Path) -> None:
    """Both attempts get the same object. It learns from the best report of a trial, not from the last one."""
    space = {
        RATE: tune.loguniform(1e-5, 1e-1),
        "lora.rank": tune.qrandint(8, 64, 8),
        "lora.alpha": tune.lograndint(1, 9),
        "lora.dropout": tune.quniform(0, 0.5, 0.25),
        "run.seed": tune.randint(0, 3),
        "optimizer.name": tune.choice(["adamw", "lion"]),
    }
    searcher = OptunaSearch(sampler=TPESampler(seed=1, n_startup_trials=3))
    settings = {"search": searcher, "space": space, "mode": mode, "set": {"training.method": "lora"}}
    suggestions = run_attempt(tmp_path, 4, **settings) + run_attempt(tmp_path, 2, **settings)
    assert searcher.set_search_properties("loss", "min", space)  # False if the sweep had changed the object
    for number, suggestion in enumerate(suggestions):
        assert searcher.suggest(str(number)) == suggestion
        searcher.on_trial_complete(str(number), {"loss": compute_loss(suggestion)})


def test_a_searcher_without_a_seed_learns_the_real_settings_of_earlier_trials(mode: str, tmp_path: Path) -> None:
    learned = []

    class InspectedSearch(OptunaSearch):
        def suggest(self, trial_id: str) -> Any:
            learned[:] = [(trial.params, trial.value) for trial in self._ot_study.trials if trial.value is not None]
            return super().suggest(trial_id)

    searcher = InspectedSearch(points_to_evaluate=[{RATE: 0.01}])
    earlier = run_attempt(tmp_path, 3, search=searcher, mode=mode)
    run_attempt(tmp_path, 1, search=searcher, mode=mode)
    assert earlier[0] == {RATE: 0.01}
    assert learned == [(settings, SIGNS[mode] * compute_loss(settings)) for settings in earlier]


class ListSearcher(Searcher):
    """Ignores the space, and has no add_evaluated_point."""

    def __init__(self, suggestions: list[dict[str, Any]]) -> None:
        super().__init__()
        self.suggestions = suggestions

    def suggest(self, trial_id: str) -> Any:
        return self.suggestions.pop(0) if self.suggestions else Searcher.FINISHED

    def on_trial_complete(self, trial_id: str, result: Any = None, error: bool = False) -> None:
        pass


def test_a_searcher_can_wait_for_running_trials_and_end_the_sweep(tmp_path: Path) -> None:
    searcher = ConcurrencyLimiter(ListSearcher([{"optimizer": {"learning_rate": 0.1}}, {RATE: 0.01}]), 1)
    search = ResumingSearcher(make_recorder(make_trial_configs(tmp_path, search=searcher)))
    for trial_id, rate in (("a", 0.1), ("b", 0.01)):
        assert search.suggest(trial_id) == {RATE: rate}
        assert search.suggest("too early") is None
        search.on_trial_complete(trial_id, error=True)
    assert search.suggest("c") == Searcher.FINISHED


def test_earlier_trials_keep_their_settings_whatever_the_searcher_suggests_now(tmp_path: Path) -> None:
    earlier = run_attempt(tmp_path, 2, search=ListSearcher([{RATE: 0.1}, {RATE: 0.2}]))
    search = ResumingSearcher(make_recorder(make_trial_configs(tmp_path, search=ListSearcher([{RATE: 0.3}]))))
    assert [search.suggest(trial_id) for trial_id in "abc"] == [*earlier, Searcher.FINISHED]
    search.on_trial_complete("a")


def test_a_variant_generator_has_its_points_and_seed(tmp_path: Path) -> None:
    rates = tune.loguniform(1e-5, 1e-1)
    generator = BasicVariantGenerator([{RATE: 0.01}], max_concurrent=1, random_state=3)
    settings = {"search": generator, "space": {RATE: rates}}
    suggestions = run_attempt(tmp_path, 3, **settings) + run_attempt(tmp_path, 1, **settings)
    assert suggestions == [{RATE: pytest.approx(rate)} for rate in (0.01, *rates.sample(size=3, random_state=3))]


def test_conditions_on_the_base_are_resolved_for_a_searcher(tmp_path: Path) -> None:
    space = {RATE: "suggested", "lora.rank": {"choice": [4], "when": {"training.method": "lora"}}}
    (settings,) = run_attempt(tmp_path, 1, search=OptunaSearch(), space=space, set={"training.method": "full"})
    assert list(settings) == [RATE]


@pytest.mark.parametrize(
    ("searcher", "space", "message"),
    [
        (ConcurrencyLimiter(OptunaSearch(metric="loss"), 2), {}, "OptunaSearch has metric='loss'"),
        (OptunaSearch(mode="max"), {}, "has mode='max'"),
        (OptunaSearch({RATE: FloatDistribution(0.1, 1)}), {}, "has its own space"),
        (OptunaSearch(storage=InMemoryStorage()), {}, "has its own storage"),
        (OptunaSearch(points_to_evaluate=[{"optimizer/learning_rate": 0.1}]), {}, f"keys of the space: {RATE}"),
        (OptunaSearch(), {RATE: "suggested", "optimizer.name": tune.choice(["adamw"])}, "depends on space.optimizer"),
        (Repeater(OptunaSearch(), 2), {}, "Repeater would repeat trials"),
        (ListSearcher([{"lr": 0.1}]), {}, "suggests lr, which is not in the space"),
    ],
)
def test_a_searcher_that_does_not_fit_is_refused(searcher: object, space: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        preview_trials(make_trial_configs(tmp_path, search=searcher, space={RATE: tune.uniform(0.1, 1), **space}))
