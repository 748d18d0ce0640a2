"""Points of a search space: random draws, grids and conditions."""

import math
import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError
from raylm.optim.registry import OPTIMIZERS
from raylm.tuning.space import build_grid, sample_point, sort_keys


def space(**keys: Any) -> Any:
    return sweep({key.replace("__", "."): value for key, value in keys.items()}).space


def sweep(dimensions: dict[str, Any], **settings: Any) -> SweepConfig:
    return load_config(SweepConfig, {"base": {}, "space": dimensions, "budget": {"trials": 2}, **settings})


CONDITIONAL = {
    "optimizer.learning_rate": [
        {"choice": [1, 2], "when": {"optimizer.name": ["adamw", "lion"]}},
        {"choice": [3], "when": {"optimizer.name": "sgd"}},
    ],
    "optimizer.name": {"choice": ["adamw", "sgd", "lamb"]},
}


def test_keys_are_sorted_by_their_conditions() -> None:
    found = sweep(CONDITIONAL).space
    assert sort_keys(found) == ["optimizer.name", "optimizer.learning_rate"]
    assert build_grid(found, {}) == [
        {"optimizer.name": "adamw", "optimizer.learning_rate": 1},
        {"optimizer.name": "adamw", "optimizer.learning_rate": 2},
        {"optimizer.name": "sgd", "optimizer.learning_rate": 3},
        {"optimizer.name": "lamb"},
    ]


def test_conditions_can_refer_to_settings_of_the_base() -> None:
    found = space(lora__rank={"choice": [4, 8], "when": {"training.method": "lora"}}, run__seed={"choice": [1]})
    assert build_grid(found, {"training.method": "full"}) == [{"run.seed": 1}]
    assert len(build_grid(found, {"training.method": "lora"})) == 2


def test_circular_conditions_are_rejected() -> None:
    circle = space(a={"choice": [1], "when": {"b": 1}}, b={"choice": [1], "when": {"a": 1}})
    with pytest.raises(ConfigError, match="depend on each other"):
        sort_keys(circle)
    with pytest.raises(ConfigError, match="depend on each other"):
        sort_keys(space(a={"choice": [1], "when": {"a": 1}}))


def test_suggested_rates_depend_on_the_optimizer() -> None:
    found = sweep({"optimizer.learning_rate": {"suggested": True, "points": 2}}, search="grid").space
    for name, row in OPTIMIZERS.items():
        points = build_grid(found, {"optimizer.name": name})
        assert [point["optimizer.learning_rate"] for point in points] == list(row.learning_rates)


def test_suggested_rates_follow_the_auto_rate(tiny_model_dir: Path) -> None:
    space = {
        "optimizer.learning_rate": {"suggested": True, "points": 2},
        "training.method": {"choice": ["full", "lora"]},
    }
    grid = sweep(space, search="grid").space
    for objective, expected in (("sft", [5e-6, 5e-4, 1e-4, 1e-2]), ("dpo", [5e-7, 5e-5, 1e-5, 1e-3])):
        base = {"optimizer.name": "adamw", "objective.name": objective, "model.path": str(tiny_model_dir)}
        assert [point["optimizer.learning_rate"] for point in build_grid(grid, base)] == expected


@pytest.mark.parametrize(
    ("dimension", "expected"),
    [
        ({"uniform": [0, 1], "points": 3}, [0.0, 0.5, 1.0]),
        ({"loguniform": [1e-4, 1e-2], "points": 3}, [1e-4, 1e-3, 1e-2]),
        ({"integers": [1, 3], "points": 5}, [1, 2, 3]),
        ({"log_integers": [1, 100], "points": 3}, [1, 10, 100]),
        ({"choice": ["a", None, [1]]}, ["a", None, [1]]),
    ],
)
def test_grid_points(dimension: dict[str, Any], expected: list[Any]) -> None:
    found = sweep({"a": dimension}, search="grid").space
    assert [point["a"] for point in build_grid(found, {})] == expected


def test_a_grid_that_is_too_large_is_rejected() -> None:
    keys = {letter: {"choice": [*range(40)]} for letter in "abcd"}
    with pytest.raises(ConfigError, match="has more than 100,000 combinations"):
        build_grid(sweep(keys).space, {})


@pytest.mark.parametrize("dimension", [{"uniform": [0, 1], "points": 10**9}, {"choice": [*range(100_001)]}])
def test_a_dimension_larger_than_any_grid_is_rejected_before_its_points_are_built(dimension: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"100,?000"):
        sweep({"a": dimension})


@given(st.integers(0, 10_000), st.sampled_from(["uniform", "loguniform", "integers", "log_integers"]), st.booleans())
def test_drawn_values_are_in_the_range(seed: int, kind: str, edges: bool) -> None:
    low, high = [3, 7] if "integers" in kind else [0.1, 0.9]
    (drawn,) = sample_point(space(a={kind: [low, high]}), {}, random.Random(seed), edges=edges).values()
    assert drawn in (low, high) if edges else low <= drawn <= high
    assert isinstance(drawn, int) == ("integers" in kind)


def test_logarithmic_draws_are_uniform_over_orders_of_magnitude() -> None:
    rates = space(a={"loguniform": [1e-6, 1e-2]})
    rng = random.Random(0)
    orders = [math.floor(math.log10(sample_point(rates, {}, rng)["a"])) for _ in range(4000)]
    for order in (-6, -5, -4, -3):
        assert orders.count(order) == pytest.approx(1000, abs=120)


def test_draws_follow_the_conditions() -> None:
    found = sweep(CONDITIONAL).space
    rng = random.Random(0)
    drawn = {tuple(sample_point(found, {}, rng).values()) for _ in range(99)}
    assert drawn == {("adamw", 1), ("adamw", 2), ("sgd", 3), ("lamb",)}
