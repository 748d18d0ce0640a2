"""Objects of Ray Tune in the configuration of a sweep: distributions are translated, and others are described."""

import json
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml
from optuna.samplers import RandomSampler, TPESampler
from ray import tune
from ray.tune.schedulers import ASHAScheduler, FIFOScheduler
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter
from ray.tune.search.optuna import OptunaSearch

import raylm
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.yaml_files import to_yaml
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ConfigError
from raylm.tuning.space import sample_point
from raylm.tuning.sweep_dir import MARKER, SWEEP_FILE
from raylm.tuning.tune_objects import build_scheduler
from tests.tuning.support import RATE, SWEEP, make_reports, make_trial_configs, make_tune_trial


def load(**overrides: Any) -> SweepConfig:
    return load_config(SweepConfig, SWEEP, overrides)


def dump(config: SweepConfig) -> str:
    return to_yaml(config.model_dump(mode="json", exclude_unset=True))


@pytest.mark.parametrize(
    ("distribution", "is_discrete"),
    [
        (tune.uniform(-1, 3), False),
        (tune.loguniform(1e-5, 1e-1), False),
        (tune.quniform(0.1, 0.4, 0.1), True),
        (tune.qloguniform(0.25, 1, 0.25), True),
        (tune.randint(-1, 3), True),
        (tune.randint(4, 5), True),
        (tune.lograndint(1, 5), True),
        (tune.qrandint(1, 4), True),
        (tune.qrandint(3, 16, 4), True),
        (tune.qlograndint(3, 18, 4), True),
        (tune.choice(np.arange(3)), True),
    ],
)
def test_random_values_have_the_distribution_of_ray_tune(distribution: Any, is_discrete: bool) -> None:
    """Also after the space was written to a file. 0.06 is above the 99.8th percentile of the Kolmogorov distance."""
    space = load_config(SweepConfig, yaml.safe_load(dump(load(space={"a": distribution})))).space
    rng = random.Random(0)
    values = np.sort([sample_point(space, {}, rng)["a"] for _ in range(1000)])
    expected = np.sort(np.round(distribution.sample(size=20_000, random_state=0), 12))
    ours, theirs = (np.searchsorted(sample, expected, "right") / len(sample) for sample in (values, expected))
    assert np.abs(ours - theirs).max() < 0.06
    assert values.dtype == np.asarray(distribution.sample()).dtype
    if is_discrete:
        assert set(values) == set(expected)


def test_a_space_can_be_nested_as_in_ray_tune() -> None:
    nested = {
        "optimizer": {"learning_rate": tune.choice([0, 1]), "kwargs": {"beta": tune.grid_search(range(2))}},
        "lora": tune.grid_search([{"rank": 4}]),
    }
    assert yaml.safe_load(dump(load(space=nested, search="grid")))["space"] == {
        RATE: [{"choice": [0, 1]}],
        "optimizer.kwargs.beta": [{"choice": [0, 1]}],
        "lora": [{"choice": [{"rank": 4}]}],
    }


@pytest.mark.parametrize(("key", "values"), [("run.seed", [1, 2]), ("lora", [{"rank": 4}, {"rank": 8}])])
def test_grid_search_is_a_choice_in_a_grid(key: str, values: list[object]) -> None:
    config = load(space={key: tune.grid_search(values)})
    assert dump(config) == dump(load(space={key: tune.choice(values)}, search="grid"))
    assert load(space={key: tune.choice(values)}).search_name == "walk"


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"space.a": tune.sample_from(lambda config: 1)}, "space.a: tune.sample_from .* alternatives with `when`"),
        ({"space.a": tune.choice([tune.uniform(0, 1), 2])}, "space.a.choice: cannot contain Ray Tune distributions"),
        ({"space.a": [tune.uniform(0, 1), 0.99]}, "space.a: a list cannot contain Ray Tune distributions"),
        ({"space.a": tune.randn()}, "space.a: .* normal .* Use tune.choice or a range"),
        ({"space.a": tune.grid_search([1])}, "can't be mixed with random values"),
        ({"space.a": tune.grid_search([1]), "search": "random"}, "grid_search doesn't work with random"),
        ({"space.a": tune.grid_search([1]), "search": OptunaSearch()}, "grid_search doesn't work with OptunaSearch"),
        ({"space.a": tune.randint(3, 3)}, "between 3 and 3 has no values"),
        ({f"set.{RATE}": tune.uniform(0, 1)}, f"belongs in the search space. Set space.{RATE}"),
        ({"base.run.seed": tune.grid_search([1])}, "belongs in the search space. Set space.run.seed"),
        ({"search": FIFOScheduler()}, "search: needs a Ray Tune Searcher or BasicVariantGenerator, not FIFO"),
        ({"search": OptunaSearch(), "budget.trials": None}, "OptunaSearch needs a limit"),
    ],
)
def test_what_cannot_be_translated_is_refused(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(**overrides)


def test_datasets_of_a_space_are_paths() -> None:
    with pytest.raises(ConfigError, match="a search space cannot use Python objects as datasets"):
        raylm.sweep(SWEEP, {"space.data.train": tune.choice(["a.jsonl", [{"text": "a row"}]])})
    for paths in (tune.choice(["a.jsonl"]), [{"choice": ["a.jsonl"]}]):
        assert not load_with_objects(SweepConfig, SWEEP, {"space.data.train": paths}).objects


def make_objects() -> list[dict[str, object]]:
    return [
        {"search": OptunaSearch()},
        {"search": OptunaSearch(seed=1)},
        {"search": OptunaSearch(points_to_evaluate=[{RATE: 0.1}])},
        {"search": OptunaSearch(sampler=RandomSampler())},
        {"search": OptunaSearch(sampler=TPESampler())},
        {"search": OptunaSearch(sampler=TPESampler(n_startup_trials=3))},
        {"search": ConcurrencyLimiter(OptunaSearch(), 2)},
        {"search": ConcurrencyLimiter(OptunaSearch(seed=1), 2)},
        {"search": BasicVariantGenerator()},
        {"scheduler": ASHAScheduler()},
        {"scheduler": ASHAScheduler(grace_period=2)},
        {"scheduler": ASHAScheduler(brackets=2)},
    ]


def test_objects_are_equal_if_their_classes_and_arguments_are() -> None:
    configs = [load(**objects) for objects in make_objects()]
    files = [load_config(SweepConfig, yaml.safe_load(dump(load(**objects)))) for objects in make_objects()]
    assert [files.index(config) for config in configs] == list(range(len(configs)))


def test_a_description_has_no_secrets() -> None:
    class RemoteSearch(OptunaSearch):
        def __init__(self, url: str, api_key: str) -> None:
            super().__init__()
            self.url = url
            self.api_key = api_key

    text = dump(load(search=RemoteSearch("https://me:hunter2@example.com/study", "hunter2")))
    assert "example.com" in text
    assert "hunter2" not in text


def test_a_config_object_keeps_its_searcher_and_the_schema_has_only_sections() -> None:
    searcher = OptunaSearch()
    config = load_config(SweepConfig, load(search=searcher), {"seed": 1})
    assert getattr(config.search, "instance", None) is searcher
    schema = SweepConfig.model_json_schema()
    assert "SearchConfig" in json.dumps(schema["properties"]["search"])
    assert "TuneObject" not in json.dumps(schema)


def test_resuming_needs_the_same_objects_and_training_settings(sweep: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / MARKER).touch()
    (tmp_path / SWEEP_FILE).write_text(
        dump(load_config(SweepConfig, sweep, {"scheduler": ASHAScheduler(grace_period=2)}))
    )
    with pytest.raises(ConfigError, match=r'does not store: .*grace_period=2.* overrides=\{"scheduler": AsyncHyper'):
        raylm.sweep(resume=tmp_path)
    with pytest.raises(ConfigError, match=r"scheduler\.object was .*grace_period=2.* is now .*grace_period=3"):
        raylm.sweep(resume=tmp_path, overrides={"scheduler": ASHAScheduler(grace_period=3)})
    with pytest.raises(ConfigError, match=r"training\.max_steps was \w+ and is now 16"):
        raylm.sweep(resume=tmp_path, overrides={"training.max_steps": 16})


@pytest.mark.parametrize(
    ("section", "last_steps"),
    [
        ({"name": "none"}, [4, 4, 4, 4]),
        ({"name": "asha", "grace_percent": 50, "reduction_factor": 4}, [4, 2, 2, 4]),
        ({"name": "asha", "grace_percent": 75, "reduction_factor": 1.5}, [4, 3, 4, 4]),
    ],
)
def test_asha_stops_lagging_trials_after_the_grace_period(
    section: dict[str, object], last_steps: list[int], mode: str, tmp_path: Path
) -> None:
    scheduler = build_scheduler(make_trial_configs(tmp_path, scheduler=section, mode=mode))
    for number, loss in enumerate([1, 3, 2, 0]):
        trial = make_tune_trial(number)
        scheduler.on_trial_add(None, trial)
        for report in make_reports([loss] * 4, mode):
            decision = scheduler.on_trial_result(None, trial, report.to_result("eval/loss"))
            if decision == scheduler.STOP:
                break
        assert report.step == last_steps[number]
    assert decision == scheduler.CONTINUE
