"""Asks a scheduler of Ray Tune whether trials continue: ASHA for `scheduler.name=asha`, or the user's object.

The scheduler gets the events of the journal in their order, whether they are new or from an earlier attempt. So it has
the same state in a resumed sweep as in one without interruption.
"""

import random
from dataclasses import dataclass, field
from typing import Any

from ray.tune.schedulers import ASHAScheduler, TrialScheduler

from raylm.config.sweep import TuneObject
from raylm.errors import ConfigError
from raylm.tuning.journal import ENDED, SweepState, Trial, TrialEvent, TrialReport
from raylm.tuning.space import Settings, sample_point
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.tune_objects import (
    PAUSE_PROBLEM,
    TIME_KEYS,
    USE_STOPPING_SCHEDULER,
    build_tune_result,
    check_tune_object,
    copy_tune_object,
    format_trial_id,
)
from raylm.utils.ray_internals import read_tune_arguments

_SIMULATED_LOSSES = (3.0, 2.0, 4.0, 5.0, 1.0, 6.0)
"""Loss that each simulated trial approaches. Some are better than all earlier ones, and some are worse."""
_NUM_SIMULATED_REPORTS = 12


@dataclass(eq=False)
class _ScheduledTrial:
    """A trial as a scheduler sees it. The names are those of Ray Tune's `Trial`."""

    trial_id: str
    config: Settings
    status: str = "RUNNING"
    last_result: dict[str, Any] = field(default_factory=dict)


class _ScheduledTrials:
    """Takes the place of Ray Tune's controller. No trial is pending, so MedianStoppingRule pauses none for another."""

    def __init__(self) -> None:
        self.by_number: dict[int, _ScheduledTrial] = {}

    def get_trials(self) -> list[_ScheduledTrial]:
        return list(self.by_number.values())

    def get_live_trials(self) -> list[_ScheduledTrial]:
        return [trial for trial in self.by_number.values() if trial.status == "RUNNING"]


class TuneScheduler:
    """The scheduler of one attempt of a sweep."""

    def __init__(self, trial_configs: TrialConfigs) -> None:
        """Raises ConfigError if the user's scheduler cannot be used."""
        self._scheduler = _build_scheduler(trial_configs)
        self._metric = trial_configs.metric
        self._trials = _ScheduledTrials()
        self._stopped: set[int] = set()
        self._num_events = 0

    def should_stop(self, number: int, state: SweepState) -> bool:
        """Passes the new events to the scheduler, and returns whether it has stopped the trial. Raises ConfigError if
        it pauses a trial."""
        for event in state.events[self._num_events :]:
            self._num_events += 1
            trial = state.trials[event.number]
            if event.kind == "start":
                self._add(trial)
            elif event.kind == "report":
                self._report(trial, event.num_reports)
            elif event.kind in ENDED:
                self._end(trial, has_failed=event.kind == "failed")
        return number in self._stopped

    def _add(self, trial: Trial) -> None:
        new_trial = _ScheduledTrial(format_trial_id(trial.number), dict(trial.settings), "PENDING")
        scheduled = self._trials.by_number.setdefault(trial.number, new_trial)
        if scheduled.status != "RUNNING":  # an interrupted trial starts several times
            scheduled.status = "RUNNING"
            self._scheduler.on_trial_add(self._trials, scheduled)

    def _report(self, trial: Trial, iteration: int) -> None:
        if trial.number in self._stopped:  # the driver was killed before the trial had stopped
            return
        scheduled = self._trials.by_number[trial.number]
        result = build_tune_result(trial, iteration, self._metric)
        decision = TrialScheduler.CONTINUE
        if result["progress"] < 100:  # as in Tune, the last result is only passed to on_trial_complete
            decision = self._scheduler.on_trial_result(self._trials, scheduled, result)
        scheduled.last_result = result
        if decision == TrialScheduler.STOP:
            self._stopped.add(trial.number)
        elif decision != TrialScheduler.CONTINUE:
            problem = PAUSE_PROBLEM if decision == TrialScheduler.PAUSE else f"returns {decision!r} for a result."
            raise ConfigError("scheduler", f"{type(self._scheduler).__name__} {problem}", USE_STOPPING_SCHEDULER)

    def _end(self, trial: Trial, *, has_failed: bool) -> None:
        scheduled = self._trials.by_number.get(trial.number)
        if scheduled is None or scheduled.status != "RUNNING":  # it failed before it could start
            return
        if has_failed:
            self._scheduler.on_trial_error(self._trials, scheduled)
            scheduled.status = "ERROR"
        else:
            self._scheduler.on_trial_complete(self._trials, scheduled, scheduled.last_result)
            scheduled.status = "TERMINATED"


def check_scheduler(trial_configs: TrialConfigs) -> None:
    """Raises ConfigError if the sweep cannot use the user's scheduler. Its class does not show whether it pauses trials
    or needs other parts of Ray Tune, so a copy gets the reports of simulated trials."""
    scheduler = TuneScheduler(trial_configs)
    rng = random.Random(0)
    state = SweepState()
    try:
        for number, loss in enumerate(_SIMULATED_LOSSES):
            trial = Trial(number, sample_point(trial_configs.config.space, trial_configs.base_settings, rng))
            state.trials[number] = trial
            state.events.append(TrialEvent("start", number, 0))
            for step in range(1, _NUM_SIMULATED_REPORTS + 1):
                trial.reports.append(TrialReport(step, loss + 1 / step, _NUM_SIMULATED_REPORTS, tokens=1000 * step))
                state.events.append(TrialEvent("report", number, step))
            state.events.append(TrialEvent("finished", number, len(trial.reports)))
            scheduler.should_stop(number, state)
    except (AttributeError, KeyError) as error:
        raise ConfigError(
            "scheduler",
            f"{trial_configs.config.scheduler.name} fails on simulated trials with {error!r}.",
            f"Use only what a sweep provides: results have {trial_configs.metric}, {', '.join(TIME_KEYS)} and "
            "trial_id, and docs/sweeps.md lists the rest.",
        ) from error


def _build_scheduler(trial_configs: TrialConfigs) -> Any:
    """Returns a TrialScheduler. Its type would not accept the classes above in place of Tune's."""
    config = trial_configs.config.scheduler
    metric = trial_configs.metric
    mode = trial_configs.config.mode
    if not isinstance(config, TuneObject):
        return ASHAScheduler(
            time_attr="progress",
            metric=metric,
            mode=mode,
            max_t=100,
            grace_period=config.grace_percent,
            reduction_factor=config.reduction_factor,
            stop_last_trials=False,
        )
    scheduler = copy_tune_object("scheduler", config)
    check_tune_object("scheduler", scheduler, trial_configs)
    arguments = read_tune_arguments(scheduler)
    if arguments.get("time_attr") not in (None, *TIME_KEYS):
        raise ConfigError(
            "scheduler",
            f"{config.name} has time_attr={arguments['time_attr']!r}, which the trials of a sweep do not report.",
            f"Use one of {', '.join(TIME_KEYS)}, and give grace_period in the same unit.",
        )
    if arguments.get("hard_stop") is False:
        raise ConfigError("scheduler", f"{config.name} with hard_stop=False {PAUSE_PROBLEM}", "Remove hard_stop.")
    # Schedulers refuse a metric or mode if they have one already.
    missing_metric = None if scheduler.metric else metric
    missing_mode = None if arguments.get("mode") else mode
    scheduler.set_search_properties(missing_metric, missing_mode)
    return scheduler
