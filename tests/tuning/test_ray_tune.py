"""What a sweep hands to Ray Tune. A Tuner needs a running Ray, so only test_sweep.py has a real one."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from ray import tune
from ray.tune.schedulers import FIFOScheduler
from ray.tune.search import Searcher

from raylm.runs.control import STOP_FILE
from raylm.trainer.job import Resources
from raylm.tuning.ray_tune import ResumingSearcher, run_on_tune
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.trials import Trial
from tests.tuning.support import RATE, SIGNS, make_recorder, make_reports, make_trial_configs, make_tune_trial


def hand_over(recorder: TrialRecorder, error: Exception | None = None) -> SimpleNamespace:
    """Returns the Tuner's arguments for three trials at a time, with two CPUs each."""
    handed = SimpleNamespace(fit=mock.Mock(side_effect=error))

    def build_tuner(trainable: object, **arguments: Any) -> SimpleNamespace:
        vars(handed).update(arguments, trainable=trainable)
        folder = Path(handed.run_config.storage_path, handed.run_config.name)
        folder.mkdir(parents=True)
        (folder / "tuner.pkl").touch()
        return handed

    with (
        mock.patch.object(tune, "Tuner", build_tuner),
        mock.patch.object(tune, "with_parameters", lambda trainable, **_: trainable),  # it needs the object store
        mock.patch("raylm.tuning.ray_tune.watch_trial_errors") as handed.watch_errors,
    ):
        run_on_tune(recorder, None, Resources(cpus_per_worker=2), None, 3)
    return handed


def test_tune_gets_the_sweeps_search_limits_and_recorder(mode: str, tmp_path: Path) -> None:
    (tmp_path / "ray/tune-earlier").mkdir(parents=True)
    recorder = make_recorder(make_trial_configs(tmp_path, mode=mode, set={"cluster.max_failures": 7}))
    handed = hand_over(recorder)
    handed.fit.assert_called_once()
    assert handed.trainable.default_resource_request({}).required_resources == {"CPU": 2}
    assert [path.name for path in (tmp_path / "ray").rglob("*")] == [handed.run_config.name]
    assert (handed.run_config.stop, handed.run_config.callbacks) == (recorder.stopper, [recorder])
    assert handed.run_config.failure_config.max_failures == 7
    config = handed.tune_config
    handed.watch_errors.assert_called_once_with(config.scheduler, recorder.note_error)
    assert (config.max_concurrent_trials, config.num_samples, config.reuse_actors) == (3, -1, True)
    assert (config.search_alg.metric, config.search_alg.mode) == ("eval/loss", mode)
    for number, name in enumerate(["0000", "0001"]):
        trial = make_tune_trial(number)
        assert config.search_alg.suggest(trial.trial_id) == recorder.trials[number].settings
        assert config.trial_name_creator(trial) == name


def test_a_callbacks_error_keeps_its_class(tmp_path: Path) -> None:
    error = tune.TuneError()
    error.__context__ = KeyError()
    with pytest.raises(KeyError):
        hand_over(make_recorder(make_trial_configs(tmp_path)), error)


def test_a_scheduler_sees_each_report_once_and_decides_only_on_new_ones(tmp_path: Path) -> None:
    seen = []

    class StopAll(FIFOScheduler):
        def on_trial_result(self, tune_controller: object, trial: object, result: dict[str, Any]) -> str:
            seen.append((str(trial), result["step"]))
            return self.STOP

    scheduler = hand_over(make_recorder(make_trial_configs(tmp_path, scheduler=StopAll()))).tune_config.scheduler
    resumed = make_tune_trial(0)
    restarted = make_tune_trial(1)
    restarted.update_last_result({"step": 1, "training_iteration": 1})
    replayed = {"step": 1}
    new = {"step": 2, "trial": Trial(0, {})}
    assert [scheduler.on_trial_result(None, resumed, result) for result in (replayed, new)] == ["CONTINUE"] * 2
    assert [scheduler.on_trial_result(None, restarted, result) for result in (replayed, new)] == ["CONTINUE", "STOP"]
    assert seen == [("0", 1), ("1", 2)]


def test_a_paused_trial_is_asked_for_a_checkpoint(tmp_path: Path) -> None:
    class PauseAll(FIFOScheduler):
        def on_trial_result(self, tune_controller: object, trial: object, result: dict[str, Any]) -> str:
            return self.PAUSE

    recorder = make_recorder(make_trial_configs(tmp_path, scheduler=PauseAll()))
    recorder.add_trial(0, {})
    scheduler = hand_over(recorder).tune_config.scheduler
    assert scheduler.on_trial_result(None, make_tune_trial(0), {"step": 1, "trial": Trial(0, {})}) == "PAUSE"
    assert (tmp_path / "trials/0000" / STOP_FILE).exists()


@pytest.mark.parametrize(
    ("rate", "has_failed", "expected"),
    [
        (0.1, False, [("report", 3), ("complete", 1)]),
        (0.1, True, [("report", 3), ("error", float("inf"))]),
        (0.2, False, [("error", None), ("point", 1)]),
        (0.2, True, [("error", None)]),
    ],
)
def test_a_searcher_learns_the_best_report_for_the_settings_that_ran(
    rate: float, has_failed: bool, expected: list[object], mode: str, tmp_path: Path
) -> None:
    losses = []

    class Listener(Searcher):
        def suggest(self, trial_id: str) -> dict[str, float]:
            return {RATE: 0.1}

        def on_trial_result(self, trial_id: str, result: Any) -> None:
            losses.append(("report", SIGNS[mode] * result["eval/loss"]))

        def on_trial_complete(self, trial_id: str, result: Any = None, error: bool = False) -> None:
            losses.append(("error" if error else "complete", result and SIGNS[mode] * result["eval/loss"]))

        def add_evaluated_point(self, parameters: object, value: float) -> None:
            losses.append(("point", SIGNS[mode] * value))

    recorder = make_recorder(make_trial_configs(tmp_path, search=Listener(), mode=mode, trials=1))
    recorder.add_trial(0, {RATE: rate})
    recorder.trials[0].reports = make_reports([2, 1, 3], mode)
    searcher = ResumingSearcher(recorder)
    assert [searcher.suggest(trial_id) for trial_id in "ab"] == [{RATE: rate}, Searcher.FINISHED]
    result = recorder.trials[0].last.to_result("eval/loss")
    searcher.on_trial_result("a", result)
    searcher.on_trial_complete("a", result, error=has_failed)
    assert losses == expected
