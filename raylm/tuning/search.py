"""The searcher that Ray Tune asks for each trial's settings: a walk, a grid, random points, Optuna or the user's."""

import itertools
import random
import sys
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial

import optuna
from pydantic import JsonValue
from pydantic_core import to_jsonable_python
from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from ray.tune.search.optuna import OptunaSearch
from ray.tune.search.sample import Domain
from ray.tune.search.variant_generator import generate_variants

from raylm.cluster.ray_internals import read_tune_arguments
from raylm.config.search_space import DimensionConfig, build_distribution
from raylm.config.sweep import LEARNING_RATE_KEY, SearchConfig, TuneObject
from raylm.errors import ConfigError, join_names
from raylm.tuning.space import (
    Settings,
    build_point,
    find_active_dimension,
    find_base_point,
    find_dependencies,
    read_suggestion,
    sample_point,
)
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TuneResult
from raylm.tuning.tune_objects import copy_tune_object
from raylm.tuning.walk import FIRST_POWERS, RATE_FACTOR, RateWalk
from raylm.utils.formatting import format_value

_NUM_PREVIEWED = 8


@dataclass(frozen=True, slots=True)
class TrialCount:
    """How many trials a sweep has, unless it runs out of time or tokens. Only a walk doesn't know exactly."""

    least: int
    most: int

    def __str__(self) -> str:
        return str(self.most) if self.least == self.most else f"{self.least} to {self.most}"


def build_searcher(configs: TrialConfigs, trials: Mapping[int, Trial]) -> Searcher:
    """Returns a new searcher. Built-in searchers begin with the earlier trials' settings.

    Args:
        trials: The sweep's trials by number, which the caller keeps up to date.

    Raises:
        ConfigError: The grid is too large, or a custom searcher doesn't suit the sweep, can't be copied, or wasn't
            passed again on resume.
    """
    config = configs.config
    optuna.logging.set_verbosity(optuna.logging.ERROR)
    if isinstance(config.search, TuneObject):
        return _prepare_user_searcher(config.search, configs)
    if config.search_name == "walk":
        return RateWalk(configs, trials)
    rng = random.Random(configs.seed)
    if config.search_name == "grid":
        grid = configs.build_grid()
        if config.scheduler.name != "none":
            rng.shuffle(grid)  # if each trial beat the previous one, the scheduler would never stop any
        return _PointSearcher(grid)
    base = find_base_point(config.space, configs.base_settings)
    if config.search_name == "optuna":
        return _ConditionalOptunaSearch(configs, config.search.startup_trials, base, trials)
    samples = (sample_point(config.space, configs.base_settings, rng) for _ in itertools.count())
    return _PointSearcher(samples if base is None else itertools.chain([base], samples))


def count_trials(configs: TrialConfigs) -> TrialCount | None:
    """Returns the sweep's number of trials, or None if only time or tokens limit it."""
    config = configs.config
    limit = config.budget.trials
    if config.search_name not in ("grid", "walk"):
        return TrialCount(limit, limit) if limit else None
    assert isinstance(config.search, SearchConfig)
    num_points = len(configs.build_grid())
    max_rates = config.search.max_rates if config.search_name == "walk" else 1
    most = min(num_points * max_rates, limit or sys.maxsize)
    return TrialCount(min(num_points * len(FIRST_POWERS), most), most)


def describe_search(configs: TrialConfigs) -> str:
    """Says how many trials to expect, and how they're chosen."""
    config = configs.config
    count = count_trials(configs)
    trials = "trials until the budget is spent" if count is None else f"{count} trial{'s' * (count.most > 1)}"
    if config.search_name != "walk":
        return f"{trials} ({config.search_name} search)"
    starts = dict.fromkeys(format_value(point[LEARNING_RATE_KEY]) for point in configs.build_grid())
    return f"{trials}, with learning rates a factor of {RATE_FACTOR} apart, starting from {join_names(starts)}"


def preview_trials(configs: TrialConfigs) -> list[Settings]:
    """Returns the first trials' settings. Raises ConfigError if the searcher can't be used."""
    searcher = build_searcher(configs, {})
    count = count_trials(configs)
    limit = count.most if count else None
    if isinstance(configs.config.search, TuneObject):
        limit = 1
    suggestions = [searcher.suggest(str(number)) for number in range(_NUM_PREVIEWED)[:limit]]
    return [read_suggestion(one, configs.config.searched_keys) for one in suggestions if isinstance(one, dict)]


class _PointSearcher(Searcher):
    """Suggests the given points. Tune's grid and random search don't support conditions and can't be wrapped."""

    def __init__(self, points: Iterable[Settings]) -> None:
        super().__init__()
        self._points = iter(points)

    def suggest(self, trial_id: str) -> Settings | str:
        return next(self._points, Searcher.FINISHED)

    def on_trial_complete(self, trial_id: str, result: TuneResult | None = None, error: bool = False) -> None:
        """Does nothing, because the points don't depend on results."""


class _ConditionalOptunaSearch(OptunaSearch):
    """TPE (Bergstra et al., NeurIPS 2011) on a define-by-run space, which is how Optuna supports conditions."""

    def __init__(
        self, configs: TrialConfigs, startup_trials: int, base: Settings | None, earlier: Mapping[int, Trial]
    ) -> None:
        self._build_point = partial(build_point, configs.config.space, configs.base_settings)
        # Replaying earlier points doesn't advance the RNG, so reusing the seed on resume would suggest them again.
        seed = zlib.crc32(f"{configs.seed}:{len(earlier)}".encode())
        points = {number: self._convert_to_parameters(trial.settings) for number, trial in earlier.items()}
        if base is not None:
            points.setdefault(0, self._convert_to_parameters(base))
        super().__init__(
            space=lambda trial: {"settings": self._build_point(partial(_choose, trial))},
            metric=configs.metric,
            mode=configs.config.mode,
            points_to_evaluate=[points.get(number, {}) for number in range(max(points, default=-1) + 1)],
            sampler=optuna.samplers.TPESampler(n_startup_trials=startup_trials, constant_liar=True, seed=seed),
        )

    def suggest(self, trial_id: str) -> Settings | None:
        parameters = super().suggest(trial_id)
        return parameters and parameters["settings"]

    def _convert_to_parameters(self, settings: Settings) -> dict[str, float]:
        parameters = {}

        def record(key: str, dimension: DimensionConfig) -> JsonValue:
            value = settings[key]
            name = _name_parameter(key, dimension)
            if dimension.choice is not None:
                parameters[name] = to_jsonable_python(dimension.choice).index(value)
            else:
                parameters[name] = round(value / dimension.multiple_of) if dimension.multiple_of else value
            return value

        self._build_point(record)
        return parameters


def _choose(trial: optuna.Trial, key: str, dimension: DimensionConfig) -> JsonValue:
    name = _name_parameter(key, dimension)
    if dimension.choice is not None:
        return dimension.choice[trial.suggest_categorical(name, range(len(dimension.choice)))]
    low, high = dimension.bounds
    if unit := dimension.multiple_of:  # Optuna's own `step` can't be combined with `log`
        factor = trial.suggest_int(name, round(low / unit), round(high / unit), log=dimension.is_logarithmic)
        return dimension.quantize(factor * unit)
    if dimension.is_integer:
        return trial.suggest_int(name, int(low), int(high), log=dimension.is_logarithmic)
    return trial.suggest_float(name, low, high, log=dimension.is_logarithmic)


def _name_parameter(key: str, dimension: DimensionConfig) -> str:
    """Returns a dimension's Optuna parameter name. It includes the range or choices, so that each of a setting's
    alternatives is a separate parameter."""
    return f"{key} {dimension.kind} {dimension.choice or dimension.bounds}"


def _prepare_user_searcher(tune_object: TuneObject, configs: TrialConfigs) -> Searcher:
    searcher = copy_tune_object("search", tune_object, configs)
    space = _build_tune_space(configs)
    if isinstance(searcher, BasicVariantGenerator):
        arguments = read_tune_arguments(searcher)
        points = itertools.chain(arguments["points_to_evaluate"], itertools.repeat({}))
        generate = partial(generate_variants, random_state=arguments["random_state"])
        variants = _PointSearcher(variant for point in points for _, variant in generate(space | point))
        return ConcurrencyLimiter(variants, searcher.max_concurrent) if searcher.max_concurrent else variants
    assert isinstance(searcher, Searcher)
    try:
        searcher.set_search_properties(configs.metric, configs.config.mode, space)
    except ValueError as error:
        raise ConfigError("search", f"{tune_object.name} does not accept the space: {error}") from error
    return searcher


def _build_tune_space(configs: TrialConfigs) -> dict[str, Domain]:
    space = configs.config.space
    distributions = {}
    for key, alternatives in space.items():
        for other in sorted(find_dependencies(alternatives) & space.keys()):
            problem = f"depends on space.{other}, but Ray Tune's searchers don't support conditions."
            raise ConfigError(f"space.{key}", problem, "Remove `when` and `suggested`, or set search=optuna.")
        if dimension := find_active_dimension(alternatives, configs.base_settings):
            distributions[key] = build_distribution(dimension)
    return distributions
