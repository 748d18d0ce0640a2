"""Asks the user's searcher of Ray Tune for the settings of trials.

The searcher gets the events of the journal in their order, whether they are new or from an earlier attempt. For a trial
of an earlier attempt, it is asked again. A searcher with a seed repeats its suggestion, and so gets the state that it
had. Any other suggestion is discarded, and the searcher learns the trial's result from `add_evaluated_point`. Tune's
`save` and `restore` would avoid the repeated suggestions, but they write pickles.
"""

import itertools
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from ray.tune.search import BasicVariantGenerator, ConcurrencyLimiter, Searcher
from ray.tune.search.variant_generator import generate_variants

from raylm.config.search_space import build_distribution, convert_to_builtins
from raylm.config.sweep import TuneObject
from raylm.errors import ConfigError
from raylm.tuning.journal import ENDED, SweepState, Trial, read_journal
from raylm.tuning.space import Settings, find_active_dimension, find_dependencies
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.tune_objects import build_tune_result, check_tune_object, copy_tune_object, format_trial_id
from raylm.utils.ray_internals import read_tune_arguments


class TuneSearch:
    """The searcher of one attempt of a sweep."""

    def __init__(self, tune_object: TuneObject, trial_configs: TrialConfigs) -> None:
        """Raises ConfigError if the searcher cannot be used, or cannot learn the results of earlier attempts."""
        self._searcher = _build_searcher(tune_object, trial_configs)
        self._name = tune_object.name
        self._space = trial_configs.config.space
        self._metric = trial_configs.metric
        self._mode = trial_configs.config.mode
        self._suggestions: dict[int, Settings] = {}
        """Trial whose end the searcher waits for -> the settings that it has suggested."""
        self._num_events = 0
        self.max_trials: int | None = None
        """Number of trials after which the searcher has finished, once it has."""
        state = read_journal(trial_configs.sweep_dir)
        self._pass_events(state)
        if not state.trials:
            self._ask(0)  # finds wrong keys before Ray starts

    def suggest(self, number: int, state: SweepState) -> Settings | None:
        """Returns the settings of a trial. None if the searcher has finished, or waits for running trials. Raises
        ConfigError for settings that are not in the space."""
        self._pass_events(state)
        return self._ask(number)

    def _ask(self, number: int) -> Settings | None:
        if number not in self._suggestions:
            suggestion = self._searcher.suggest(format_trial_id(number))
            if suggestion == Searcher.FINISHED:
                self.max_trials = number
            elif suggestion is not None:
                self._suggestions[number] = self._flatten(convert_to_builtins(suggestion))
        return self._suggestions.get(number)

    def _flatten(self, suggestion: Mapping[str, Any], prefix: str = "") -> Settings:
        settings: Settings = {}
        for name, value in suggestion.items():
            key = f"{prefix}{name}"
            if key in self._space:
                settings[key] = value
            elif isinstance(value, Mapping):
                settings |= self._flatten(value, f"{key}.")
            else:
                remedy = f"Add it to the space, or use its keys: {', '.join(self._space)}."
                raise ConfigError("search", f"{self._name} suggests {key}, which is not in the space.", remedy)
        return settings

    def _pass_events(self, state: SweepState) -> None:
        for event in state.events[self._num_events :]:
            self._num_events += 1
            trial = state.trials[event.number]
            if event.kind == "trial":
                self._repeat_suggestion(trial)
            elif event.kind == "report" and trial.number in self._suggestions:
                result = build_tune_result(trial, event.num_reports, self._metric)
                self._searcher.on_trial_result(format_trial_id(trial.number), result)
            elif event.kind in ENDED:
                self._end(replace(trial, state=event.kind, reports=trial.reports[: event.num_reports]))

    def _repeat_suggestion(self, trial: Trial) -> None:
        if self._ask(trial.number) == trial.settings:
            return
        if not _accepts_points(self._searcher):
            raise ConfigError(
                "search",
                f"{self._name} cannot learn the earlier results: it suggests other settings for trial {trial.number} "
                "than before, and has no add_evaluated_point.",
                "Use the same seed as before, or implement add_evaluated_point.",
            )
        if self._suggestions.pop(trial.number, None) is not None:
            self._searcher.on_trial_complete(format_trial_id(trial.number), error=True)

    def _end(self, trial: Trial) -> None:
        """Passes the best report, by which the sweep ranks the trial."""
        best = None if trial.state == "failed" else trial.find_best_report(self._mode)
        if self._suggestions.pop(trial.number, None) is not None:
            result = build_tune_result(trial, trial.reports.index(best) + 1, self._metric) if best else None
            self._searcher.on_trial_complete(format_trial_id(trial.number), result=result, error=best is None)
        elif best and _accepts_points(self._searcher):  # its suggestion was discarded, or it has failed before
            self._searcher.add_evaluated_point(dict(trial.settings), best.value)


class _VariantSearcher(Searcher):
    """Suggests the trials of a BasicVariantGenerator, which is no Searcher and works only inside Ray Tune."""

    def __init__(self, generator: BasicVariantGenerator) -> None:
        super().__init__()
        self._arguments = read_tune_arguments(generator)
        self._variants: Iterator[Settings] = iter(())

    def set_search_properties(self, metric: str | None, mode: str | None, config: dict[str, Any], **_: Any) -> bool:
        self._variants = self._generate(config)
        return True

    def _generate(self, space: dict[str, Any]) -> Iterator[Settings]:
        for point in itertools.chain(self._arguments["points_to_evaluate"], itertools.repeat({})):
            for _, variant in generate_variants(space | point, random_state=self._arguments["random_state"]):
                yield variant

    def suggest(self, trial_id: str) -> Settings:
        return next(self._variants)

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Does nothing, because it does not learn."""

    def add_evaluated_point(self, *_: Any, **__: Any) -> None:
        """Does nothing, because it does not learn."""


def _build_searcher(tune_object: TuneObject, trial_configs: TrialConfigs) -> Searcher:
    """Returns a copy of the user's searcher that has the space, metric and mode of the sweep."""
    searcher = copy_tune_object("search", tune_object)
    _check_searcher(_unwrap(searcher), trial_configs)
    if isinstance(searcher, BasicVariantGenerator):
        max_concurrent = searcher.max_concurrent
        searcher = _VariantSearcher(searcher)
        if max_concurrent:
            searcher = ConcurrencyLimiter(searcher, max_concurrent)
    name = type(_unwrap(searcher)).__name__
    space = _build_tune_space(trial_configs)
    try:
        is_accepted = searcher.set_search_properties(trial_configs.metric, trial_configs.config.mode, space)
    except ValueError as error:
        raise ConfigError("search", f"{name} does not accept the space: {error}") from error
    if is_accepted is False and _overrides(searcher, "set_search_properties"):
        raise ConfigError(
            "search",
            f"{name} has its own search space, or has been used before.",
            "Create it without a space, and pass the space to the sweep, which checks it before any trial starts.",
        )
    return searcher


def _check_searcher(searcher: object, trial_configs: TrialConfigs) -> None:
    check_tune_object("search", searcher, trial_configs)
    arguments = read_tune_arguments(searcher)
    if arguments.get("storage") is not None:
        raise ConfigError(
            "search",
            f"{type(searcher).__name__} has a storage, to which a resumed sweep would add its trials again.",
            "Remove the storage. The journal and results.csv of the sweep have all trials.",
        )
    space = trial_configs.config.space
    for point in arguments.get("points_to_evaluate") or ():
        for key in point.keys() - space.keys():  # Optuna would ignore it
            remedy = f"Use the dotted keys of the space: {', '.join(space)}."
            raise ConfigError("search", f"points_to_evaluate has the unknown key {key!r}.", remedy)


def _unwrap(searcher: Searcher) -> Searcher:
    return _unwrap(searcher.searcher) if isinstance(searcher, ConcurrencyLimiter) else searcher


def _overrides(searcher: Searcher, method: str) -> bool:
    return getattr(type(_unwrap(searcher)), method) is not getattr(Searcher, method)


def _accepts_points(searcher: Searcher) -> bool:
    return _overrides(searcher, "add_evaluated_point")


def _build_tune_space(trial_configs: TrialConfigs) -> dict[str, Any]:
    """Returns the space as Ray Tune's distributions by dotted key. Raises ConfigError if they depend on each other."""
    space = trial_configs.config.space
    distributions = {}
    for key, alternatives in space.items():
        for other in sorted(find_dependencies(alternatives) & space.keys()):
            raise ConfigError(
                f"space.{key}",
                f"depends on space.{other}, but searchers of Ray Tune support no conditions.",
                "Remove `when` and `suggested`, or set search=optuna.",
            )
        if dimension := find_active_dimension(alternatives, trial_configs.base_settings):
            distributions[key] = build_distribution(dimension)
    return distributions
