"""Runs a sweep's trials on Ray Tune, which calls the searcher and the scheduler.

Resuming a sweep starts a new Tune experiment, in which the earlier trials replay their stored reports (trainable.py).
That way, no pickle is ever restored.
"""

import logging
import math
import os
import secrets
import shutil
from contextlib import suppress
from functools import partial
from typing import Any

from ray import tune
from ray.tune.execution.tune_controller import TuneController
from ray.tune.experiment import Trial
from ray.tune.schedulers import TrialScheduler
from ray.tune.search import Searcher

from raylm.cluster.ray_internals import watch_trial_errors
from raylm.errors import RaylmError
from raylm.storage.files import CACHE_VARIABLES
from raylm.trainer.job import Resources
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.recorder import TrialRecorder, is_repeated
from raylm.tuning.resources import TRIAL_ACTOR_BYTES, find_driver_node, trains_in_actor
from raylm.tuning.results import TUNE_FOLDER
from raylm.tuning.search import build_searcher
from raylm.tuning.space import Settings, read_suggestion
from raylm.tuning.trainable import RunningTrial, SweepTrial
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import TuneResult
from raylm.tuning.tune_objects import build_scheduler
from raylm.utils.environment import set_default_variables
from raylm.utils.log_level import choose_log_level

_TUNE_ENVIRONMENT = {
    "RAY_AIR_NEW_OUTPUT": "0",  # until the new output respects verbose=0, which it doesn't in Ray 2.61
    "RAY_CHDIR_TO_TRIAL_DIR": "0",
    "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1",
    "TUNE_DISABLE_SIGINT_HANDLER": "1",  # run.py handles signals
    "TUNE_PRINT_ALL_TRIAL_ERRORS": "0",
}


def run_on_tune(
    recorder: TrialRecorder, data: SweepData, resources: Resources, machines: Machines, concurrency: int
) -> None:
    """Runs trials until the search or the budget ends. Raises RaylmError, or a searcher's or scheduler's error."""
    configs = recorder.configs
    searcher = ResumingSearcher(recorder)
    numbers = searcher.numbers
    scheduler = build_scheduler(configs)
    _ignore_replays(scheduler, recorder)
    watch_trial_errors(scheduler, recorder.note_error)
    experiment = configs.dir.path / TUNE_FOLDER / f"tune-{secrets.token_hex(4)}"
    shutil.rmtree(experiment.parent, ignore_errors=True)
    logging.getLogger("ray.tune.tune").setLevel(choose_log_level(logging.CRITICAL))  # it lists failed trials again
    # An actor only finds the working copy if it has the driver's cache folder.
    variables = {name: os.environ.get(name) for name in CACHE_VARIABLES if configs.dir.uri}
    start_trial = partial(RunningTrial, configs=configs, data=data, resources=resources, machines=machines)
    trainable = tune.with_parameters(SweepTrial, configs=configs, start_trial=start_trial, variables=variables)
    with set_default_variables(_TUNE_ENVIRONMENT):
        tuner = tune.Tuner(
            tune.with_resources(trainable, partial(request_resources, configs, resources)),
            tune_config=tune.TuneConfig(
                search_alg=searcher,
                scheduler=scheduler,
                num_samples=-1,
                max_concurrent_trials=concurrency,
                reuse_actors=True,
                trial_name_creator=lambda trial: f"{numbers[trial.trial_id]:04d}",
                trial_dirname_creator=str,
            ),
            run_config=tune.RunConfig(
                name=experiment.name,
                storage_path=str(experiment.parent),
                stop=recorder.stopper,
                callbacks=[recorder],
                failure_config=tune.FailureConfig(max_failures=recorder.cluster.max_failures),
                checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=False),
                verbose=0,
            ),
        )
        (experiment / "tuner.pkl").unlink()  # it's only for `Tuner.restore`, and would hold the user's scheduler
        try:
            tuner.fit()
        except tune.TuneError as error:
            raise error.__context__ or error from None  # Tune turns a callback's error into text


def _ignore_replays(scheduler: TrialScheduler, recorder: TrialRecorder) -> None:
    """Lets a scheduler learn from replayed reports, but only decide about new ones. Replays can arrive in a different
    order than before, which could make it stop a trial that it originally let continue."""
    decide = scheduler.on_trial_result
    overruled: set[Trial] = set()  # a scheduler expects no more reports from a trial that it has stopped

    def on_trial_result(controller: TuneController, trial: Trial, result: dict[str, Any]) -> str:
        if trial in overruled or is_repeated(trial, result):
            return scheduler.CONTINUE
        decision = decide(controller, trial, result)
        if "trial" not in result:
            if decision == scheduler.STOP:
                overruled.add(trial)
            return scheduler.CONTINUE
        if decision == scheduler.PAUSE:
            recorder.suspend(int(str(trial)))
        return decision

    vars(scheduler)["on_trial_result"] = on_trial_result


def request_resources(configs: TrialConfigs, resources: Resources, settings: Settings) -> tune.PlacementGroupFactory:
    """Returns the resources for a trial's actor: one worker's if it trains itself, or just memory with Ray Train."""
    with suppress(RaylmError):  # the trial will report an invalid config when it starts
        config = configs.build(0, settings)
        if trains_in_actor(config):
            placement = config.cluster.placement
            labels = [dict(placement.label_selector)] if placement.label_selector else None
            return tune.PlacementGroupFactory([resources.per_worker | placement.bundle], bundle_label_selector=labels)
    node = find_driver_node()
    bundle = {"memory": min(TRIAL_ACTOR_BYTES, node.resources["memory"])}
    return tune.PlacementGroupFactory([bundle], bundle_label_selector=[{"ray.io/node-id": node.id}])


class ResumingSearcher(Searcher):
    """Wraps the sweep's searcher, like Tune's `ConcurrencyLimiter`, to suggest the earlier trials first.

    The wrapped searcher is still asked for a suggestion for each earlier trial. If the suggestion doesn't match the
    trial, it's discarded, and the searcher gets the trial's result through `add_evaluated_point` instead.
    """

    def __init__(self, recorder: TrialRecorder) -> None:
        super().__init__(metric=recorder.configs.metric, mode=recorder.configs.config.mode)
        self._recorder = recorder
        self._searcher = build_searcher(recorder.configs, recorder.trials)
        self._suggested: set[str] = set()
        self.numbers: dict[str, int] = {}
        """Each trial's number, by Tune's id."""

    def __getstate__(self) -> dict[str, object]:
        return {}  # Tune pickles its searcher, but never needs it back

    def suggest(self, trial_id: str) -> Settings | str | None:
        """Returns the next trial's settings. Raises ConfigError if they're outside the space."""
        recorder = self._recorder
        number = len(self.numbers)
        is_new = number not in recorder.trials
        if is_new and not recorder.may_add(number):
            return Searcher.FINISHED
        suggestion = self._searcher.suggest(trial_id)
        if isinstance(suggestion, dict):
            settings = read_suggestion(suggestion, recorder.configs.config.searched_keys)
            if is_new:
                recorder.add_trial(number, settings)
            if settings == recorder.trials[number].settings:
                self._suggested.add(trial_id)
            else:
                self._searcher.on_trial_complete(trial_id, error=True)
        elif is_new or suggestion is None:
            return suggestion
        self.numbers[trial_id] = number
        return recorder.trials[number].settings

    def on_trial_result(self, trial_id: str, result: TuneResult) -> None:
        """Forwards a report to the wrapped searcher, if it suggested this trial."""
        if trial_id in self._suggested:
            self._searcher.on_trial_result(trial_id, result)

    def on_trial_complete(self, trial_id: str, result: TuneResult | None = None, error: bool = False) -> None:
        """Forwards the trial's best report to the wrapped searcher. A failed trial gets the worst possible value, or
        TPE would keep favoring settings that diverge."""
        trial = self._recorder.trials[self.numbers[trial_id]]
        best = None if error else trial.find_best_report(self.metric, self.mode)
        if trial_id not in self._suggested:
            with suppress(NotImplementedError, TypeError):  # not every searcher can learn this way
                if best:
                    self._searcher.add_evaluated_point(dict(trial.settings), best.value)
        elif best:
            self._searcher.on_trial_complete(trial_id, (result or {}) | best.to_result(self.metric))
        else:
            worst = math.inf if self.mode == "min" else -math.inf
            self._searcher.on_trial_complete(trial_id, {self.metric: worst}, error=True)

    def save(self, checkpoint_path: str) -> None:
        """Does nothing, because all state is stored in the trials' folders."""
