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
from raylm.tuning.journal import SweepState, read_journal
from raylm.tuning.search import Search
from tests.tuning.simulation import RATE, make_trial_configs, write_events


def compute_loss(settings: dict[str, Any]) -> float:
    return abs(math.log10(settings[RATE]) + 3)


def run_attempt(folder: Path, count: int, **overrides: Any) -> list[dict[str, Any]]:
    """Adds trials to a sweep, one after the other. Returns their settings."""
    search = Search(make_trial_configs(folder, **overrides))
    state = read_journal(folder)
    for _ in range(count):
        number = len(state.trials)
        settings = search.suggest(number, state)
        assert settings is not None
        loss = compute_loss(settings)
        state = write_events(folder, number, [loss, loss + number], settings=settings, end="finished")
    return [trial.settings for trial in state.trials.values()][-count:]


def test_a_resumed_searcher_with_a_seed_suggests_what_it_would_without_raylm(tmp_path: Path) -> None:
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
    settings = {"search": searcher, "space": space, "set": {"training.method": "lora"}}
    suggestions = run_attempt(tmp_path, 4, **settings) + run_attempt(tmp_path, 2, **settings)
    assert searcher.set_search_properties("loss", "min", space)  # False if the sweep had changed the object
    for number, suggestion in enumerate(suggestions):
        assert searcher.suggest(str(number)) == suggestion
        searcher.on_trial_complete(str(number), {"loss": compute_loss(suggestion)})


def test_a_searcher_without_a_seed_learns_the_real_settings_of_earlier_trials(tmp_path: Path) -> None:
    learned = []

    class InspectedSearch(OptunaSearch):
        def suggest(self, trial_id: str) -> Any:
            learned[:] = [(trial.params, trial.value) for trial in self._ot_study.trials if trial.value is not None]
            return super().suggest(trial_id)

    searcher = InspectedSearch(points_to_evaluate=[{RATE: 0.01}])
    earlier = run_attempt(tmp_path, 3, search=searcher)
    write_events(tmp_path, 3, [0.0], settings={RATE: 0.02}, end="failed")
    write_events(tmp_path, 4, [0.5], settings={RATE: 0.03})  # unfinished
    search = Search(make_trial_configs(tmp_path, search=searcher))
    assert search.suggest(5, write_events(tmp_path, 4, [0.7], end="finished")) not in (None, *earlier)
    assert earlier[0] == {RATE: 0.01}
    assert learned == [*[(settings, compute_loss(settings)) for settings in earlier], ({RATE: 0.03}, 0.5)]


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
    search = Search(make_trial_configs(tmp_path, search=searcher))
    assert search.suggest(0, SweepState()) == {RATE: 0.1}
    assert search.suggest(1, write_events(tmp_path, 0, [1.0], settings={RATE: 0.1})) is None
    assert search.num_trials == 30
    assert search.suggest(1, write_events(tmp_path, 0, end="failed")) == {RATE: 0.01}
    write_events(tmp_path, 0, [1.0], end="finished")  # retried
    assert search.suggest(2, write_events(tmp_path, 1, [1.0], settings={RATE: 0.01}, end="stopped")) is None
    assert search.num_trials == 2


def test_a_searcher_that_cannot_learn_earlier_results_is_not_resumed(tmp_path: Path) -> None:
    write_events(tmp_path, 0, [1.0], settings={RATE: 0.1}, end="finished")
    Search(make_trial_configs(tmp_path, search=ListSearcher([{RATE: 0.1}])))
    with pytest.raises(ConfigError, match="other settings for trial 0 than before, and has no add_evaluated_point"):
        Search(make_trial_configs(tmp_path, search=ListSearcher([{RATE: 0.2}])))


def test_a_variant_generator_has_its_points_and_seed(tmp_path: Path) -> None:
    rates = tune.loguniform(1e-5, 1e-1)
    generator = BasicVariantGenerator([{RATE: 0.01}], max_concurrent=1, random_state=3)
    settings = {"search": generator, "space": {RATE: rates}}
    suggestions = run_attempt(tmp_path, 3, **settings) + run_attempt(tmp_path, 1, **settings)
    assert suggestions == [{RATE: pytest.approx(rate)} for rate in (0.01, *rates.sample(size=3, random_state=3))]
    state = write_events(
        tmp_path, 4, settings=Search(make_trial_configs(tmp_path, **settings)).suggest(4, read_journal(tmp_path))
    )
    assert Search(make_trial_configs(tmp_path, **settings)).suggest(5, state) is None


def test_conditions_on_the_base_are_resolved_for_a_searcher(tmp_path: Path) -> None:
    space = {RATE: "suggested", "lora.rank": {"choice": [4], "when": {"training.method": "lora"}}}
    (settings,) = run_attempt(tmp_path, 1, search=OptunaSearch(), space=space, set={"training.method": "full"})
    assert list(settings) == [RATE]


@pytest.mark.parametrize(
    ("searcher", "space", "message"),
    [
        (ConcurrencyLimiter(OptunaSearch(metric="loss"), 2), {}, "OptunaSearch has metric='loss', but the sweep"),
        (OptunaSearch(mode="max"), {}, "has mode='max', but the sweep has mode='min'"),
        (OptunaSearch({RATE: FloatDistribution(0.1, 1)}), {}, "has its own search space"),
        (OptunaSearch(storage=InMemoryStorage()), {}, "has a storage"),
        (OptunaSearch(points_to_evaluate=[{"optimizer/learning_rate": 0.1}]), {}, f"keys of the space: {RATE}"),
        (OptunaSearch(), {RATE: "suggested", "optimizer.name": tune.choice(["adamw"])}, "depends on space.optimizer"),
        (Repeater(OptunaSearch(), 2), {}, "Repeater repeats trials"),
        (ListSearcher([{"lr": 0.1}]), {}, "ListSearcher suggests lr, which is not in the space"),
    ],
)
def test_a_searcher_that_does_not_fit_is_refused(searcher: object, space: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=message):
        Search(make_trial_configs(tmp_path, search=searcher, space={RATE: tune.uniform(0.1, 1), **space}))
