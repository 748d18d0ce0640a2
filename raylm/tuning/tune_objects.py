"""What searchers and schedulers of Ray Tune have in common: their checks, and the results that they get."""

import copy
from typing import Any

from raylm.config.search_space import list_tune_classes
from raylm.config.sweep import TuneObject
from raylm.errors import ConfigError
from raylm.tuning.journal import Trial
from raylm.tuning.trial_configs import TrialConfigs
from raylm.utils.ray_internals import read_tune_arguments

TIME_KEYS = ("training_iteration", "step", "progress", "tokens")
"""Keys of a result that can be a scheduler's `time_attr`. The journal has no training time, so a resumed sweep could
not provide `time_total_s`."""
USE_STOPPING_SCHEDULER = "Use a scheduler that only continues or stops trials, such as ASHAScheduler."
PAUSE_PROBLEM = "pauses trials, but a trial of a sweep keeps its workers until it ends."

_CLONE_PROBLEM = "changes the settings of trials while they run, but a run cannot be resumed with other settings."
_UNSUPPORTED = {
    "PopulationBasedTraining": (_CLONE_PROBLEM, USE_STOPPING_SCHEDULER),  # also PB2
    "PopulationBasedTrainingReplay": (_CLONE_PROBLEM, USE_STOPPING_SCHEDULER),
    "HyperBandScheduler": (PAUSE_PROBLEM, USE_STOPPING_SCHEDULER),  # also HyperBandForBOHB
    "ResourceChangingScheduler": (
        "changes the resources of trials while they run, but `resources` are fixed.",
        "Pass its base_scheduler.",
    ),
    "TuneBOHB": (f"needs HyperBandForBOHB, which {PAUSE_PROBLEM}", "Use OptunaSearch with ASHAScheduler."),
    "Repeater": (
        "repeats trials, but trials with the same settings have the same seed and the same result.",
        "Pass the searcher that it wraps, and add run.seed to the space.",
    ),
}
"""Class of Ray Tune -> why a sweep cannot use it, and what to do."""


def copy_tune_object(setting: str, tune_object: TuneObject) -> Any:
    """Returns a copy for one attempt, so that the user's object stays unused. Raises ConfigError if the object is
    missing or cannot be copied. setting: `search` or `scheduler`."""
    if tune_object.instance is None:
        raise ConfigError(
            setting,
            f"is a Python object, which a sweep does not store: {tune_object}.",
            f'Pass it again in Python: raylm.sweep(resume=DIR, overrides={{"{setting}": {tune_object.name}(…)}}).',
        )
    try:
        return copy.deepcopy(tune_object.instance)
    except TypeError as error:
        remedy = "Create such attributes when they are first used, or define __deepcopy__."
        raise ConfigError(setting, f"{tune_object.name} cannot be copied: {error}.", remedy) from None


def check_tune_object(setting: str, instance: object, trial_configs: TrialConfigs) -> None:
    """Raises ConfigError if a sweep cannot use the class of a searcher or scheduler, or if the object has another
    metric or mode than the sweep."""
    name = type(instance).__name__
    for class_name in list_tune_classes(instance) & _UNSUPPORTED.keys():
        problem, remedy = _UNSUPPORTED[class_name]
        raise ConfigError(setting, f"{name} {problem}", remedy)
    arguments = {"metric": getattr(instance, "metric", None), **read_tune_arguments(instance)}
    for key, expected in (("metric", trial_configs.metric), ("mode", trial_configs.config.mode)):
        if arguments.get(key) not in (None, expected):
            raise ConfigError(
                setting,
                f"{name} has {key}={arguments[key]!r}, but the sweep has {key}={expected!r}.",
                f"Create it without {key}, or set the same {key} in both.",
            )


def format_trial_id(number: int) -> str:
    """Returns the id by which searchers and schedulers know a trial: the name of its run directory."""
    return f"{number:04d}"


def build_tune_result(trial: Trial, iteration: int, metric: str) -> dict[str, Any]:
    """Returns a report in the form of Ray Tune's results. iteration: number of the report, from 1."""
    report = trial.reports[iteration - 1]
    return {
        metric: report.value,
        "training_iteration": iteration,
        "step": report.step,
        "progress": report.progress,
        "tokens": report.tokens,
        "trial_id": format_trial_id(trial.number),
    }
