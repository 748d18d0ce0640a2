"""Checks and copies the Ray Tune searcher or scheduler that a user passes, and builds raylm's default schedulers."""

import copy

from ray.tune.schedulers import ASHAScheduler, FIFOScheduler, TrialScheduler
from ray.tune.search import ConcurrencyLimiter

from raylm.cluster.ray_internals import read_tune_arguments
from raylm.config.search_space import list_tune_classes
from raylm.config.sweep import TuneObject
from raylm.errors import ConfigError
from raylm.tuning.trial_configs import TrialConfigs

_TIME_KEYS = ("training_iteration", "time_total_s", "step", "progress", "tokens")
_UNSUPPORTED = {
    "PopulationBasedTraining": "changes a running trial's settings. Use ASHAScheduler.",  # also PB2
    "PopulationBasedTrainingReplay": "changes a running trial's settings. Use ASHAScheduler.",
    "HyperBandScheduler": "waits for more trials than a sweep runs at a time. Use ASHAScheduler.",
    "ResourceChangingScheduler": "changes a running trial's resources. Pass its base_scheduler.",
    "TuneBOHB": "needs HyperBandForBOHB, which a sweep can't use. Use OptunaSearch with ASHAScheduler.",
    "Repeater": "would repeat trials with the same seed. Pass the searcher it wraps, and add run.seed to the space.",
}


def build_scheduler(configs: TrialConfigs) -> TrialScheduler:
    """Returns a new scheduler with the sweep's metric and mode.

    Raises:
        ConfigError: A custom scheduler doesn't suit the sweep, can't be copied, or wasn't passed again on resume.
    """
    config = configs.config.scheduler
    if isinstance(config, TuneObject):
        scheduler = copy_tune_object("scheduler", config, configs)
        assert isinstance(scheduler, TrialScheduler)
    elif config.name == "asha":
        scheduler = ASHAScheduler(
            time_attr="progress",
            max_t=100,
            grace_period=config.grace_percent,
            reduction_factor=config.reduction_factor,
            stop_last_trials=False,
        )
    else:
        scheduler = FIFOScheduler()
    # Schedulers refuse a metric or mode if they already have one.
    metric = None if scheduler.metric else configs.metric
    mode = None if read_tune_arguments(scheduler).get("mode") else configs.config.mode
    scheduler.set_search_properties(metric, mode)
    return scheduler


def copy_tune_object(setting: str, tune_object: TuneObject, configs: TrialConfigs) -> object:
    """Copies the user's searcher or scheduler, so the original stays reusable. Raises ConfigError if it's unusable."""
    instance = tune_object.instance
    if instance is None:
        raise ConfigError(
            setting,
            f"is a Python object, which a sweep does not store: {tune_object}.",
            f'Pass it again in Python: raylm.sweep(resume=DIR, overrides={{"{setting}": {tune_object.name}(…)}}).',
        )
    _check(setting, instance.searcher if isinstance(instance, ConcurrencyLimiter) else instance, configs)
    try:
        return copy.deepcopy(instance)
    except TypeError as error:
        remedy = "Create such attributes when they are first used."
        raise ConfigError(setting, f"{tune_object.name} cannot be copied: {error}.", remedy) from None


def _check(setting: str, instance: object, configs: TrialConfigs) -> None:
    name = type(instance).__name__
    for class_name in list_tune_classes(instance) & _UNSUPPORTED.keys():
        raise ConfigError(setting, f"{name} {_UNSUPPORTED[class_name]}")
    arguments = {"metric": getattr(instance, "metric", None), **read_tune_arguments(instance)}
    for key, allowed in (("metric", (configs.metric,)), ("mode", (configs.config.mode,)), ("time_attr", _TIME_KEYS)):
        if arguments.get(key) not in (None, *allowed):
            problem = f"{name} has {key}={arguments[key]!r}, which doesn't fit this sweep."
            raise ConfigError(setting, problem, f"Remove it, or use {' or '.join(allowed)}.")
    for key in ("space", "storage"):
        if arguments.get(key):
            problem = f"{name} has its own {key}, but the sweep checks the space and stores the trials."
            raise ConfigError(setting, problem, f"Pass a new one without a {key}.")
    space = configs.config.space
    for point in arguments.get("points_to_evaluate") or ():
        for key in point.keys() - space.keys():  # Optuna would ignore it
            remedy = f"Use the dotted keys of the space: {', '.join(space)}."
            raise ConfigError(setting, f"points_to_evaluate has the unknown key {key!r}.", remedy)
