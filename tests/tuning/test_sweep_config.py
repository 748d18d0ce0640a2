"""Valid and invalid configurations of a sweep."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from raylm.config.load import load_config
from raylm.config.search_space import DimensionConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError

GOOD: dict[str, Any] = {
    "base": {"model": {"path": "m"}, "data": {"train": "d"}},
    "space": {"optimizer.learning_rate": {"loguniform": [1e-5, 1e-3]}},
    "budget": {"trials": 4},
}


def test_short_and_nested_forms_are_equivalent() -> None:
    flat = load_config(SweepConfig, GOOD, {"search": "optuna", "scheduler": "asha"})
    nested = load_config(
        SweepConfig,
        {**GOOD, "space": {"optimizer": {"learning_rate": {"loguniform": [1e-5, 1e-3]}}}},
        ["search.name=optuna", "scheduler={name: asha}"],
    )
    assert flat == nested
    assert flat.space["optimizer.learning_rate"][0].kind == "loguniform"
    suggested = load_config(SweepConfig, GOOD, {"space.optimizer.learning_rate": "suggested"})
    assert suggested.space["optimizer.learning_rate"][0].suggested


@pytest.mark.parametrize(
    ("name", "text", "key", "values"),
    [
        ("learning_rate", "[1.0e-3, 1.0e-2]", "optimizer.learning_rate", (1e-3, 1e-2)),
        ("optimizer", "[adamw, lion]", "optimizer.name", ("adamw", "lion")),
        ("schedule", "{warmup_steps: [2, 4]}", "schedule.warmup_steps", (2, 4)),
        ("target_modules", "[[q, v], all-linear]", "lora.target_modules", (["q", "v"], "all-linear")),
    ],
)
def test_a_plain_list_has_the_values_to_try(name: str, text: str, key: str, values: Any, tmp_path: Path) -> None:
    file = tmp_path / "sweep.yaml"
    file.write_text(f"search: grid\nspace:\n  {name}: {text}")
    for config in (
        load_config(SweepConfig, file),
        load_config(SweepConfig, None, ["search=grid", f"space.{name}={text}"]),
        load_config(SweepConfig, {"search": "grid", "space": {name: yaml.safe_load(text)}}),
    ):
        assert config.space == {key: (DimensionConfig(choice=values),)}


def test_a_written_configuration_can_be_loaded_again() -> None:
    config = load_config(SweepConfig, GOOD, {"scheduler": "asha", "set": {"training": {"max_steps": 3}}})
    assert config.set == {"training.max_steps": 3}
    text = yaml.safe_dump(config.model_dump(mode="json", exclude_unset=True))
    assert load_config(SweepConfig, yaml.safe_load(text)) == config


@pytest.mark.parametrize(
    "overrides",
    [
        ["training.max_steps=16", "budget.trials=2"],
        {"training.max_steps": 16, "budget.trials": 2},
        {"training": {"max_steps": 16}, "budget": {"trials": 2}},
        {"set.training.max_steps": 16, "budget.trials": 2},
    ],
)
def test_overrides_of_training_settings_apply_to_all_trials(overrides: Any) -> None:
    source = {**GOOD, "set": {"training": {"max_steps": 3, "num_epochs": 2}}}
    config = load_config(SweepConfig, source, overrides)
    assert config.set == {"training.max_steps": 16, "training.num_epochs": 2}
    assert config.budget.trials == 2


def test_a_mapping_in_set_is_one_value() -> None:
    rates = {"layers.0": 1e-6}
    config = load_config(SweepConfig, GOOD, {"set": {"optimizer": {"learning_rates": rates, "name": "adamw"}}})
    assert config.set == {"optimizer.learning_rates": rates, "optimizer.name": "adamw"}
    assert load_config(TrainConfig, GOOD["base"], config.set).optimizer.learning_rates == rates


@pytest.mark.parametrize(
    ("override", "message"),
    [
        (
            {"space.optimizer.learning_rate": {"logunifrm": [1, 2]}},
            r"unknown key space.optimizer.learning_rate.logunifrm. Did you mean loguniform\?",
        ),
        (
            {"space": {"optimizer": {"learning_rate": {"choice": [1], "wenn": {}}}}},
            "unknown key space.optimizer.learning_rate.wenn. Did you mean when",
        ),
        ({"space.a": [1e-3, {"uniform": [0, 1]}]}, "space.a: 0.001 is not a dimension"),
        ({"space.a": [1e-3, "suggested"]}, "space.a: 0.001 is not a dimension"),
        ({"space": {"optimizer.options.betas": [0.9, 0.99]}}, r"optimizer.options.betas .*\[\[0.9, 0.99\]\]"),
        ({"space.a": []}, "choice has no values"),
        ({"space.target_modules": ["q", "v"]}, r"lora.target_modules .*{choice: \['q', 'v'\]}.*\[\['q', 'v'\]\]"),
        ({"space.cluster.num_workers": (1, 2)}, r"cluster.num_workers .*\[\[1, 2\]\]"),
        ({"space.a": 7}, r"space.a: 7 is not a dimension. Write {choice: \[7\]}, or one of uniform"),
        ({"space.a": {"choice": {"adamw", "lion"}}}, "space.a.choice: needs a list"),
        ({"space.a": {"loguniform": [1, 2, 3]}}, r"space.a.loguniform: needs \[low, high\], not \[1, 2, 3\]"),
        ({"space.a": {"uniform": 3}}, r"space.a.uniform: needs \[low, high\], not 3"),
        ({"space.a": {"uniform": ["low", 1]}}, "space.a.uniform.0='low' is not valid"),
        ({"space.a": {"choice": [1], "when": ["b"]}}, "space.a.when=.* is not valid: expected a mapping"),
        ({"space.a": "suggested"}, "space.a: suggested is only for optimizer.learning_rate"),
        (
            {"space.a": [{"uniform": [0, 1]}, {"choice": [0], "when": {"b": 1}}]},
            "space.a: alternatives after one without `when` are never used",
        ),
        ({"budget": 12}, "budget=12 is not valid: expected a section with keys trials, time_s, tokens"),
        ({"budget.trials": 0}, "budget.trials=0 is not valid: input should be greater than or equal to 1"),
        (
            {"max_concurrent_trials": "max"},
            "max_concurrent_trials='max' is not valid: .* valid integer.*, or input should be 'auto'",
        ),
        ({"bugdet": 1}, "unknown key bugdet. Did you mean budget"),
        ({"space.a": {"choice": [1], "uniform": [1, 2]}}, "set exactly one of choice, uniform"),
        ({"space.a": {"when": {"b": 1}}}, "set exactly one of .*, not none"),
        ({"space.a": {"uniform": [2, 1]}}, "uniform: the lower bound 2 is not below the upper bound 1"),
        ({"space.a": {"loguniform": [0, 1]}}, "loguniform needs a lower bound above 0"),
        ({"space.a": {"choice": [1, 2, 1]}}, "choice: 1 is listed twice"),
        ({"space.a": {"choice": []}}, "choice has no values"),
        ({"space.a": {"uniform": [0, 1], "points": 3}}, "points is for search.name=grid, not random"),
        ({"space.a": {"uniform": [0, 1], "multiple_of": 0.3}}, "uniform: 1 is not a multiple of 0.3"),
        ({"space.a": {"integers": [0, 1], "multiple_of": 0.5}}, "integers needs an integer as multiple_of"),
        ({"space.a": {"choice": [1], "multiple_of": 1}}, "multiple_of doesn't apply to choice"),
        ({"search": "grid"}, "search.name=grid needs points for a range"),
        ({"budget": {}, "search": "random", "budget.trials": None}, "search.name=random needs a limit"),
        ({"scheduler": "ahsa"}, "scheduler.name='ahsa' is not valid"),
        ({"scheduler.grace_percent": 2}, "grace_percent and reduction_factor are for asha"),
        ({"search": {"name": "random", "startup_trials": 3}}, "startup_trials is for optuna, not random"),
        ({"resources.gpus_per_worker": 2}, "a worker can use only one GPU"),
    ],
)
def test_invalid_configurations_have_a_clear_message(override: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_config(SweepConfig, GOOD, override)


def test_the_suggested_range_can_be_one_of_several_alternatives() -> None:
    rates = [{"choice": [1.0], "when": {"optimizer.name": "adadelta"}}, "suggested"]
    found = load_config(SweepConfig, {**GOOD, "space": {"optimizer": {"learning_rate": rates}}})
    assert [one.kind for one in found.space["optimizer.learning_rate"]] == ["choice", "suggested"]


@pytest.mark.parametrize(
    ("words", "name"),
    [
        ("", "walk"),
        ("optimizer=[adamw,lion] trials=5", "walk"),
        ("space.weight_decay={uniform:[0,1],points:2}", "walk"),
        ("space.learning_rate=[1e-4] search=walk", "walk"),
        ("learning_rate=[1e-4,1e-3]", "grid"),
        ("lora.rank=[4,8] scheduler=asha", "grid"),
        ("space.learning_rate=suggested trials=5", "random"),
    ],
)
def test_the_default_search_suits_the_space(words: str, name: str) -> None:
    overrides = [word.replace(":", ": ") for word in words.split()]
    assert load_config(SweepConfig, "model", overrides).search_name == name


@pytest.mark.parametrize(
    "words",
    [
        "search=grid",
        "scheduler=asha",
        "search=walk learning_rate=[1e-4,1e-3]",
        "search=walk space.learning_rate=suggested",
        "max_rates=3 learning_rate=[1e-4,1e-3]",
        "startup_trials=3",
    ],
)
def test_settings_that_the_search_would_ignore_are_refused(words: str) -> None:
    with pytest.raises(ConfigError):
        load_config(SweepConfig, "model", words.split())


def test_a_list_for_a_single_value_joins_the_space() -> None:
    words = ["optimizer=[adamw,my.py:Opt]", "seed=[0,1]", "data=[a.json,b.json]", "system=[Be brief]"]
    keywords = {
        "optimizer": ["adamw", "my.py:Opt"],
        "seed": [0, 1],
        "data": ["a.json", "b.json"],
        "system": "[Be brief]",
    }
    for overrides in (words, keywords):
        config = load_config(SweepConfig, None, overrides)
        assert config.set == {"data.train": ["a.json", "b.json"], "data.system": "[Be brief]"}
        choices = {key: dimension.choice for key, (dimension,) in config.space.items()}
        assert choices == {"optimizer.name": ("adamw", "my.py:Opt"), "run.seed": (0, 1)}


def test_equal_values_of_different_types_are_different_choices() -> None:
    assert DimensionConfig(choice=(1, True, 1.0)).choice == (1, True, 1.0)
