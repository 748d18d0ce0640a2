"""Builds points in a sweep's search space: hyperparameters by dotted key. Dimensions can depend on other settings."""

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache, partial
from typing import Any

from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from raylm.config.base import detach_objects
from raylm.config.objective import OBJECTIVES
from raylm.config.search_space import (
    MAX_GRID,
    DimensionConfig,
    build_distribution,
    convert_to_builtins,
    flatten_overrides,
)
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.config.trainer import METHODS
from raylm.errors import ConfigError
from raylm.models.files.opened import locate_model, open_model
from raylm.models.files.weight_sample import measure_weight_rms
from raylm.optim.learning_rate import StepNoise, choose_learning_rate, suggest_learning_rates
from raylm.optim.registry import is_own_optimizer
from raylm.runs.resolve import resolve_model
from raylm.utils.formatting import format_value

Settings = dict[str, Any]
Space = Mapping[str, Sequence[DimensionConfig]]
OPTIMIZER_KEY = "optimizer.name"
AUTO_BATCH_SIZE_KEY = "auto_batch_size"
"""Not a setting: what `global_batch_size=auto` means for a sweep's data, once that has been read."""
_BATCH_SIZE_KEY = "training.global_batch_size"
SEED_KEY = "run.seed"
_METHOD_KEY = "training.method"
_OBJECTIVE_KEY = "objective.name"
_MODEL_KEY = "model.path"


def sort_keys(space: Space) -> list[str]:
    """Returns the keys in dependency order. Raises ConfigError for circular conditions."""
    sorted_keys: list[str] = []
    while len(sorted_keys) < len(space):
        waiting = [key for key in space if key not in sorted_keys]
        ready = [key for key in waiting if not find_dependencies(space[key]) & set(waiting)]
        if not ready:
            raise ConfigError(
                f"space.{waiting[0]}", "has `when` conditions that depend on each other.", "Change one of them."
            )
        sorted_keys.append(ready[0])
    return sorted_keys


def find_dependencies(alternatives: Sequence[DimensionConfig]) -> set[str]:
    """Returns the keys of the settings that decide which values a setting can have."""
    keys = {key for dimension in alternatives for key in dimension.when}
    if any(dimension.suggested for dimension in alternatives):
        keys |= {OPTIMIZER_KEY, _METHOD_KEY, _OBJECTIVE_KEY, _MODEL_KEY}
    return keys


def build_point(space: Space, base: Mapping[str, Any], choose: Callable[[str, DimensionConfig], JsonValue]) -> Settings:
    """Returns a point of the space.

    Args:
        base: Flat settings that apply if the space gives a setting no value.
        choose: Returns the value for a key and its active dimension.
    """
    settings: Settings = {}
    for key in sort_keys(space):
        if dimension := find_active_dimension(space[key], {**base, **settings}):
            settings[key] = choose(key, dimension)
    return settings


def find_active_dimension(alternatives: Sequence[DimensionConfig], values: Mapping[str, Any]) -> DimensionConfig | None:
    """Returns the first dimension whose conditions are met, or None. A suggested range is centered on a large
    batch's `auto` learning rate, and contains a small batch's.

    Raises:
        ConfigError: The optimizer is unknown.
    """
    for dimension in alternatives:
        if all(
            values.get(key) in (wanted if isinstance(wanted, list | tuple) else [wanted])
            for key, wanted in dimension.when.items()
        ):
            if dimension.suggested:
                return DimensionConfig(
                    loguniform=suggest_learning_rates(*_describe_run(values)), points=dimension.points
                )
            return dimension
    return None


def find_base_rate(values: Mapping[str, Any]) -> float:
    """Returns the learning rate that `raylm train` would use with these flat settings.

    Raises:
        ConfigError: The rate is `auto`, and the optimizer is unknown or the user's own.
    """
    if rate := read_positive_number(values, LEARNING_RATE_KEY):
        return rate
    noise = None
    if batch_size := read_positive_number(values, _BATCH_SIZE_KEY) or values.get(AUTO_BATCH_SIZE_KEY):
        measure_weights = partial(_measure_weights, str(values.get(_MODEL_KEY)), values.get("model.revision"))
        noise = StepNoise(int(batch_size), measure_weights)
    return choose_learning_rate(*_describe_run(values), noise)


def _describe_run(values: Mapping[str, Any]) -> tuple[str, str, str, int | None]:
    """Returns the arguments of `choose_learning_rate`. Tolerates an invalid method or objective, which the trial's own
    checks report later."""
    method = str(values.get(_METHOD_KEY))
    objective = str(values.get(_OBJECTIVE_KEY))
    model = values.get(_MODEL_KEY)
    width = _read_width(str(model), values.get("model.revision")) if model else None
    return (
        method if method in METHODS else "full",
        objective if objective in OBJECTIVES else "sft",
        str(values.get(OPTIMIZER_KEY)),
        width,
    )


@cache
def _read_width(model: str, revision: str | None) -> int | None:
    """Returns a model's hidden size. Cached, because checking a sweep draws hundreds of points."""
    return open_model(locate_model(resolve_model(model).require_weights(), needs_weights=False), revision).hidden_size


@cache
def _measure_weights(model: str, revision: str | None) -> float | None:
    return measure_weight_rms(resolve_model(model).require_weights(), revision)


def sample_point(space: Space, base: Mapping[str, Any], rng: random.Random, *, edges: bool = False) -> Settings:
    """Returns a random point in the search space. With `edges`, ranges are sampled only at their endpoints."""

    def choose(key: str, dimension: DimensionConfig) -> JsonValue:
        if dimension.choice is not None:
            return rng.choice(dimension.choice)
        if edges:
            return rng.choice(dimension.bounds)
        return _round(dimension, build_distribution(dimension).sample(random_state=rng.getrandbits(64)))

    return build_point(space, base, choose)


def find_base_point(space: Space, base: Mapping[str, Any]) -> Settings | None:
    """Returns the point with the base's own values, or None if that's outside the space."""
    optimizer = str(base.get(OPTIMIZER_KEY))
    point: Settings = {}
    for key in sort_keys(space):
        if dimension := find_active_dimension(space[key], base):
            value = base.get(key)
            if key == LEARNING_RATE_KEY and not (dimension.contains(value) or is_own_optimizer(optimizer)):
                value = find_base_rate(base)
            if key not in base or not dimension.contains(value):
                return None
            point[key] = value
    return point


def build_grid(space: Space, base: Mapping[str, Any]) -> list[Settings]:
    """Returns all grid points. Later keys vary fastest, and a range's values are evenly spaced on its scale.

    Raises:
        ConfigError: There are more than MAX_GRID.
    """
    points: list[Settings] = [{}]
    for key in sort_keys(space):
        extended_points = []
        for point in points:
            dimension = find_active_dimension(space[key], {**base, **point})
            if dimension:
                extended_points += [{**point, key: value} for value in _list_grid_values(dimension)]
            else:
                extended_points.append(point)
            if len(extended_points) > MAX_GRID:
                raise ConfigError("space", f"has more than {MAX_GRID:,} combinations.", "Set search.name=random.")
        points = extended_points
    return points


def _list_grid_values(dimension: DimensionConfig) -> Sequence[JsonValue]:
    if dimension.choice is not None:
        return dimension.choice
    count = dimension.points or 2
    return list(dict.fromkeys(_interpolate(dimension, number / (count - 1)) for number in range(count)))


def _interpolate(dimension: DimensionConfig, fraction: float) -> float | int:
    """Returns the value `fraction` of the way through a range, on its linear or log scale."""
    low, high = dimension.bounds
    value = low * (high / low) ** fraction if dimension.is_logarithmic else low + fraction * (high - low)
    return _round(dimension, value)


def _round(dimension: DimensionConfig, value: float) -> float | int:
    """Returns the nearest value that a range allows. Floats keep six significant digits."""
    low, high = dimension.bounds
    if not dimension.is_integer:
        value = min(max(float(f"{value:.6g}"), low), high)
    return dimension.quantize(value)


def read_suggestion(suggestion: Mapping[str, object], keys: Collection[str], prefix: str = "") -> Settings:
    """Returns a searcher's suggestion as JSON values by dotted key. Raises ConfigError for keys outside the space."""
    settings: Settings = {}
    for name, value in suggestion.items():
        key = f"{prefix}{name}"
        if key in keys:
            settings[key] = to_jsonable_python(detach_objects(convert_to_builtins(value)))
        elif isinstance(value, Mapping):
            settings |= read_suggestion(value, keys, f"{key}.")
        else:
            remedy = f"Add it to the space, or use its keys: {', '.join(keys)}."
            raise ConfigError("search", f"suggests {key}, which is not in the space.", remedy)
    return settings


def read_positive_number(settings: Mapping[str, Any], key: str) -> float | None:
    """Returns a setting's value if it's a positive number (and so fits on a log scale), or else None."""
    value = settings.get(key)
    return value if isinstance(value, int | float) and not isinstance(value, bool) and value > 0 else None


def remove_seed(settings: Settings) -> Settings:
    """Returns what a trial has in common with its repeats under other seeds."""
    return {key: value for key, value in flatten_overrides(settings).items() if key != SEED_KEY}


def format_settings(settings: Mapping[str, Any]) -> str:
    """Formats settings as on a command line."""
    return " ".join(f"{key}={format_value(value)}" for key, value in settings.items()) or "the base"
