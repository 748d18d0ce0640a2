"""Runs the trials of a sweep on Ray Tune. A searcher provides their plans, a stopper records their reports and
stops them, and a callback records their ends.

Tune gets neither the user's searcher nor a scheduler, because it would write them to `tuner.pkl`, and could not tell
them about earlier attempts. The controller asks them instead.
"""

import os
import time
from collections.abc import Mapping
from typing import Any

from ray import tune
from ray.tune.experiment import Trial
from ray.tune.search import Searcher

from raylm.config.base import list_object_names
from raylm.errors import last_line
from raylm.runs.run_dir import RunDir
from raylm.training.datasets import PreparedData
from raylm.training.launch.ray_train import free_placement_group
from raylm.tuning.controller import SweepController, TrialPlan
from raylm.tuning.journal import TrialReport
from raylm.tuning.trainable import SweepTrial
from raylm.utils.cluster import HEAD, set_default_variables

_TUNE_ENVIRONMENT = {
    "RAY_AIR_NEW_OUTPUT": "0",  # otherwise it prints in spite of verbose=0
    "TUNE_DISABLE_AUTO_CALLBACK_LOGGERS": "1",
    "TUNE_DISABLE_SIGINT_HANDLER": "1",  # run.py handles signals
    "TUNE_PRINT_ALL_TRIAL_ERRORS": "0",
    "TUNE_GLOBAL_CHECKPOINT_S": "3600",  # nothing is restored from Tune's own snapshots
    "TUNE_DISABLE_STRICT_METRIC_CHECKING": "1",
}


def run_on_tune(controller: SweepController, data: Mapping[str, PreparedData], *, concurrency: int) -> None:
    """Runs trials until the controller has no more. data: prepared datasets by `data_key`. Raises the error of a
    searcher or scheduler."""
    # The processes of trials run on the head node, because they only start workers and read files.
    resources = tune.PlacementGroupFactory([{"CPU": 0, HEAD: 0.0001}])
    trainable = tune.with_parameters(SweepTrial, data=dict(data), objects=list_object_names(controller.config))
    with set_default_variables(_TUNE_ENVIRONMENT):
        tuner = tune.Tuner(
            tune.with_resources(trainable, resources),
            tune_config=tune.TuneConfig(
                search_alg=_PlanSearcher(controller),
                num_samples=-1,
                max_concurrent_trials=concurrency,
                reuse_actors=True,
                trial_name_creator=_name_trial,
                trial_dirname_creator=_name_trial,
            ),
            run_config=tune.RunConfig(
                name=f"tune-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}",
                storage_path=str(controller.sweep_dir / "ray"),
                stop=_SweepStopper(controller),
                callbacks=[_JournalCallback(controller)],
                failure_config=tune.FailureConfig(max_failures=0),
                checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=False),  # the run directory has them
                verbose=0,
            ),
        )
        try:
            tuner.fit()
        except tune.TuneError:
            if controller.journal.error is not None:  # Tune reports it as a traceback
                raise controller.journal.error from None
            raise
    for trial in controller.state.trials.values():
        if trial.state == "running":  # stopped by the budget or a signal, and possibly killed
            free_placement_group(RunDir(controller.trial_dir(trial.number)))


def _name_trial(trial: Trial) -> str:
    return f"{trial.config['trial'].number:04d}-{trial.trial_id}"


class _PlanSearcher(Searcher):
    """Provides the plans of trials, which contain their settings."""

    def __init__(self, controller: SweepController) -> None:
        super().__init__()
        self._controller = controller

    def suggest(self, trial_id: str) -> dict[str, TrialPlan] | str | None:
        if plan := self._controller.start_next_trial():
            return {"trial": plan}
        return None if self._controller.has_more_trials() else Searcher.FINISHED  # after None, Tune asks again

    def on_trial_complete(self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False) -> None:
        """Does nothing, because the callback has recorded the end."""

    def save(self, checkpoint_path: str) -> None:
        """Does nothing, because the journal is the state."""

    def restore(self, checkpoint_path: str) -> None:
        """Does nothing, because the journal is the state."""


class _JournalCallback(tune.Callback):
    """Records the ends of trials."""

    def __init__(self, controller: SweepController) -> None:
        self._controller = controller

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **_: Any) -> None:
        failure = trial.last_result.get("failure", "")
        if failure:
            state = "failed"
        elif trial.last_result.get("ended"):
            state = "finished"
        else:
            state = "stopped"
        self._controller.record_end(
            trial.config["trial"].number, state, failure, is_lost=trial.last_result.get("is_lost", False)
        )

    def on_trial_error(self, iteration: int, trials: list[Trial], trial: Trial, **_: Any) -> None:
        number = trial.config["trial"].number
        free_placement_group(RunDir(self._controller.trial_dir(number)))
        self._controller.record_end(
            number, "failed", last_line(trial.get_error() or "its process was lost"), is_lost=True
        )


class _SweepStopper(tune.Stopper):
    """Records each report, and then stops the trial if the scheduler decides so. Stops all trials when the sweep is
    over. Tune calls a stopper before its callbacks, so these would write a report only after the decision."""

    def __init__(self, controller: SweepController) -> None:
        self._controller = controller

    def __call__(self, trial_id: str, result: dict[str, Any]) -> bool:
        if not result.get("report"):
            return False
        number = result["config"]["trial"].number
        self._controller.record_report(number, TrialReport(**result["report"]))
        return not result["ended"] and self._controller.should_stop(number)

    def stop_all(self) -> bool:
        if self._controller.interrupted:  # here, because Tune accepts no result after it: the trials stay unfinished
            self._controller.stop_running_trials()
        return self._controller.is_over()
