"""The default search: a walk from the default learning rate, for each combination of the other settings.

It tries the default and its two neighbors, and then steps outward until the best rate lies between two others. Loss
curves over the learning rate are close to U-shaped, so that takes three or four trials. Random search needs eight to
get as close, and can end up worse than the default.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from ray.tune.search import Searcher

from raylm.config.sweep import LEARNING_RATE_KEY, SearchConfig
from raylm.tuning.space import Settings, read_suggestion, remove_seed
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TuneResult, compute_cost

RATE_FACTOR = 3
FIRST_POWERS = (0, 1, -1)
"""The walk always begins with these powers of the factor, which can all run at once."""


@dataclass(frozen=True, slots=True)
class _Progress:
    """How far a combination's walk has come.

    Attributes:
        rates: For each rate so far, the settings of its trials, one per seed.
        is_waiting: Whether another rate may follow once these trials have ended.
    """

    rates: list[list[Settings]]
    is_waiting: bool


class RateWalk(Searcher):
    """Suggests what the trials' results call for. It keeps none of them itself, so it resumes wherever they left off.

    Args:
        trials: The sweep's trials by number, which the caller keeps up to date.
    """

    def __init__(self, configs: TrialConfigs, trials: Mapping[int, Trial]) -> None:
        super().__init__(metric=configs.metric, mode=configs.config.mode)
        assert isinstance(configs.config.search, SearchConfig)
        self._max_rates = configs.config.search.max_rates
        self._has_trial_limit = configs.config.budget.trials is not None
        self._trials = trials
        self._suggested: list[Settings] = []
        self._running: dict[str, int] = {}
        combinations: dict[str, list[Settings]] = {}
        for point in configs.build_grid():
            start = read_suggestion(point, configs.config.searched_keys)  # as it will come back from trial.json
            start[LEARNING_RATE_KEY] = find_first_rate(start, trials)  # the default may have changed
            combinations.setdefault(_identify(remove_seed(start)), []).append(start)
        self._combinations = list(combinations.values())

    def suggest(self, trial_id: str) -> Settings | str | None:
        """Returns the next trial's settings, or None if they depend on a trial that's still running."""
        number = len(self._suggested)
        settings = self._trials[number].settings if number in self._trials else self._find_untried()
        if settings is None:
            return None if self._running else Searcher.FINISHED
        self._suggested.append(settings)
        self._running[trial_id] = number
        return settings

    def on_trial_complete(self, trial_id: str, result: TuneResult | None = None, error: bool = False) -> None:
        """Lets the trial's result count. Until now, it could be from before a retry."""
        self._running.pop(trial_id, None)

    def _find_untried(self) -> Settings | None:
        tried = set(map(_identify, [*self._suggested, *(trial.settings for trial in self._trials.values())]))
        for settings in self._list_trials():
            if settings is None and self._has_trial_limit:  # or a faster combination would use up a slower one's turn
                break
            if settings is not None and _identify(settings) not in tried:
                return settings
        return None

    def _list_trials(self) -> Iterator[Settings | None]:
        """Yields the trials so far, with the combinations taking turns. None stands for a rate that isn't known yet."""
        running = set(self._running.values())
        ended = [trial for trial in self._trials.values() if trial.has_ended and trial.number not in running]
        results = {_identify(trial.settings): trial for trial in ended}
        walks = [self._walk(starts, results) for starts in self._combinations]
        for turn in range(max(len(walk.rates) for walk in walks) + 1):
            for walk in walks:
                if turn < len(walk.rates):
                    yield from walk.rates[turn]
                elif walk.is_waiting and turn < self._max_rates:
                    yield None

    def _walk(self, starts: Sequence[Settings], results: Mapping[str, Trial]) -> _Progress:
        rates = {power: _scale(starts, power) for power in FIRST_POWERS[: self._max_rates]}
        while len(rates) < self._max_rates:
            if any(_identify(settings) not in results for seeds in rates.values() for settings in seeds):
                return _Progress(list(rates.values()), is_waiting=True)
            trials = {power: [results[_identify(settings)] for settings in seeds] for power, seeds in rates.items()}
            if any(trial.state == "failed" and not trial.has_diverged for seeds in trials.values() for trial in seeds):
                break
            _, best = min((compute_cost(seeds, self.metric, self.mode), power) for power, seeds in trials.items())
            if min(rates) < best < max(rates):
                break
            power = best + 1 if best == max(rates) else best - 1
            rates[power] = _scale(starts, power)
        return _Progress(list(rates.values()), is_waiting=False)


def find_first_rate(start: Settings, trials: Mapping[int, Trial]) -> float:
    """Returns the rate that a combination's walk began with, or `start`'s own if it has no trial yet."""
    for _, trial in sorted(trials.items()):
        if remove_seed(trial.settings) | {LEARNING_RATE_KEY: start[LEARNING_RATE_KEY]} == remove_seed(start):
            return trial.settings[LEARNING_RATE_KEY]
    return start[LEARNING_RATE_KEY]


def _scale(starts: Sequence[Settings], power: int) -> list[Settings]:
    """Returns the trials that are `power` steps from the start. Their rate is rounded to two digits."""
    rate = starts[0][LEARNING_RATE_KEY]
    if power:
        rate = float(f"{rate * RATE_FACTOR**power:.2g}")
    return [start | {LEARNING_RATE_KEY: rate} for start in starts]


def _identify(settings: Settings) -> str:
    return repr(sorted(settings.items()))
