"""Search algorithms, which choose the hyperparameters of trials.

Settings are a function of the seed, the number of the trial and the reports of other trials. So there is no state to
save, and a resumed sweep chooses the same settings as one without interruption. tune_searcher.py does the same
for a searcher of Ray Tune.
"""

import random
import zlib
from functools import partial
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from raylm.config.search_space import DimensionConfig
from raylm.config.sweep import TuneObject
from raylm.tuning.journal import SweepState, Trial
from raylm.tuning.space import Settings, build_point, sample_point
from raylm.tuning.trial_configs import TrialConfigs

if TYPE_CHECKING:
    from optuna.trial import BaseTrial, FrozenTrial

    from raylm.tuning.tune_searcher import TuneSearch


class Search:
    """Chooses the settings of trials."""

    def __init__(self, trial_configs: TrialConfigs) -> None:
        """Raises ConfigError if a searcher of Ray Tune cannot be used."""
        config = trial_configs.config
        self._config = config
        self._base = trial_configs.base_settings
        self._tune_search: TuneSearch | None = None
        self._grid: list[Settings] = []
        if isinstance(config.search, TuneObject):
            from raylm.tuning import tune_searcher

            self._tune_search = tune_searcher.TuneSearch(config.search, trial_configs)
        elif config.search.name == "grid":
            self._grid = trial_configs.build_grid()
        if config.scheduler.name != "none":
            # Schedulers compare a trial with earlier ones. They would never stop one if the trials got better in order.
            random.Random(config.seed).shuffle(self._grid)

    @property
    def num_trials(self) -> int | None:
        """Number of trials. None if it depends on time or tokens."""
        max_trials = self._tune_search.max_trials if self._tune_search else (len(self._grid) or None)
        return min((limit for limit in (self._config.budget.trials, max_trials) if limit is not None), default=None)

    def suggest(self, number: int, state: SweepState) -> Settings | None:
        """Returns the settings of trial `number`. None if there are no more, or if a searcher of Ray Tune waits for
        running trials. state: trials with smaller numbers."""
        if self._tune_search:
            return self._tune_search.suggest(number, state)
        if self._config.search.name == "grid":
            return self._grid[number] if number < len(self._grid) else None
        if self._config.search.name == "random":
            return sample_point(self._config.space, self._base, random.Random(f"{self._config.seed}:{number}"))
        return self._suggest_with_tpe(number, state)

    def _suggest_with_tpe(self, number: int, state: SweepState) -> Settings:
        """Uses the tree-structured Parzen estimator of Optuna. Source: Bergstra and others, NeurIPS 2011.

        Each suggestion creates a study from the reports of all earlier trials. Running trials count as bad ones
        (constant liar), so that concurrent trials do not try the same settings. Unlike Ray Tune's class for Optuna,
        this supports conditions in sweeps that are resumed.
        """
        import optuna

        assert not isinstance(self._config.search, TuneObject)
        optuna.logging.set_verbosity(optuna.logging.ERROR)
        sampler = optuna.samplers.TPESampler(
            n_startup_trials=self._config.search.startup_trials,
            constant_liar=True,
            seed=zlib.crc32(f"{self._config.seed}:{number}".encode()),
        )
        study = optuna.create_study(sampler=sampler, direction="minimize" if self._config.mode == "min" else "maximize")
        for trial in state.trials.values():
            if trial.number < number:
                study.add_trial(self._convert_trial(trial, state.compute_search_result(trial, self._config.mode)))
        return build_point(self._config.space, self._base, partial(_choose, study.ask()))

    def _convert_trial(self, trial: Trial, result: float | None) -> "FrozenTrial":
        """Converts an earlier trial for Optuna."""
        from optuna.trial import FixedTrial, TrialState, create_trial

        params: dict[str, Any] = {}

        def record(key: str, dimension: DimensionConfig) -> JsonValue:
            value = trial.settings[key]
            name = _format_parameter_name(key, dimension)
            if dimension.choice is not None:
                params[name] = dimension.choice.index(value)
            elif dimension.multiple_of:
                params[name] = round(value / dimension.multiple_of)
            else:
                params[name] = value
            return value

        build_point(self._config.space, self._base, record)
        fixed = FixedTrial(params)
        build_point(self._config.space, self._base, partial(_choose, fixed))  # adds the distributions
        value = None
        if not trial.has_ended:
            state = TrialState.RUNNING
        elif result is None:
            state = TrialState.FAIL
        else:
            state = TrialState.COMPLETE
            value = result
        return create_trial(state=state, value=value, params=params, distributions=fixed.distributions)


def _choose(trial: "BaseTrial", key: str, dimension: DimensionConfig) -> JsonValue:
    """Returns the value that a trial of Optuna has for a dimension."""
    name = _format_parameter_name(key, dimension)
    if dimension.choice is not None:
        return dimension.choice[trial.suggest_categorical(name, range(len(dimension.choice)))]
    low, high = dimension.bounds
    if unit := dimension.multiple_of:  # Optuna's own `step` excludes `log`
        factor = trial.suggest_int(name, round(low / unit), round(high / unit), log=dimension.is_logarithmic)
        return dimension.quantize(factor * unit)
    if dimension.is_integer:
        return trial.suggest_int(name, int(low), int(high), log=dimension.is_logarithmic)
    return trial.suggest_float(name, low, high, log=dimension.is_logarithmic)


def _format_parameter_name(key: str, dimension: DimensionConfig) -> str:
    """Returns the parameter name for Optuna. It contains the values, because a setting can have several dimensions with
    different conditions, which Optuna must treat as separate parameters."""
    return f"{key} {dimension.kind} {dimension.choice or dimension.bounds}"
