"""What a sweep stores when Ray Tune calls it, and how it keeps to its budget."""

import errno
import json
import logging
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest
from ray.exceptions import ActorDiedError
from ray.tune import PlacementGroupFactory
from ray.tune.experiment import Trial as TuneTrial

from raylm.errors import CheckpointWriteError, ClusterError, DataError, DivergenceError, StorageError, TrainingError
from raylm.runs.attempts import append_attempt
from raylm.runs.control import STOP_FILE
from raylm.runs.events import (
    Phase,
    PhaseStart,
    TrainingStart,
    append_event,
)
from raylm.runs.run_dir import RunDir
from raylm.tuning.datasets import SweepData
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.trials import Trial, TrialState, read_trials, write_trial
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.waiting import wait_until
from tests.trainer.support import make_attempt
from tests.tuning.support import (
    SIGNS,
    list_trials_with_checkpoints,
    load_sweep,
    make_recorder,
    make_reports,
    make_trial_configs,
    write_checkpoints,
)


class LoggedTrial(TuneTrial):
    """Has a folder for Tune's own log files, which would otherwise need a running Ray."""

    local_path = ""

    def init_local_path(self) -> None:
        pass


def start(recorder: TrialRecorder, number: int) -> TuneTrial:
    trial = LoggedTrial("trial", stub=True, trial_name_creator=lambda _: str(number))
    trial.local_path = str(recorder.configs.trial_dir(number))
    trial.status = TuneTrial.RUNNING
    recorder.on_trial_start(0, [trial], trial)
    return trial


def report(recorder: TrialRecorder, trial: TuneTrial, stored: Trial, *, done: bool = False) -> None:
    """Passes on a trial's newest report."""
    result = stored.last.to_result("eval/loss") | {"training_iteration": len(stored.reports), "done": done}
    recorder.on_trial_result(0, [trial], trial, result | {"trial": stored})
    trial.update_last_result(result)


@pytest.mark.parametrize(("limit", "used", "enough"), [("trials", 1, 2), ("tokens", 16, 17), ("time_s", 900, 1800)])
def test_earlier_attempts_count_toward_the_budget(limit: str, used: int, enough: int, tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {}, "finished", reports=make_reports([2, 1]), sweep_s=900))
    assert not make_recorder(make_trial_configs(tmp_path, budget={limit: used})).may_add(1)
    assert make_recorder(make_trial_configs(tmp_path, budget={limit: enough})).may_add(1)


@pytest.mark.parametrize(("changed", "name"), [("train", r"data\.train"), ("eval", "the data behind")])
def test_a_sweep_is_not_resumed_on_other_rows(
    changed: str, name: str, sweep: dict[str, Any], write_dataset: WriteDataset, tmp_path: Path
) -> None:
    def fingerprint() -> dict[str, str]:
        return SweepData(configs.check(), tmp_path).compute_fingerprint()

    configs = load_sweep(
        sweep, {f"data.{key}": str(write_dataset(PAIRS[:8], f"{key}.json")) for key in ("train", "eval")}
    )
    write_trial(configs.dir.path, Trial(0, {}, "finished", reports=make_reports([1]), fingerprint=fingerprint()))
    make_recorder(configs, fingerprint())
    write_dataset(PAIRS[:7], f"{changed}.json")
    with pytest.raises(DataError, match=f"{name}.* has changed since the earlier trials"):
        make_recorder(configs, fingerprint())


def test_a_sweep_shows_the_precision_that_its_trials_used(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    recorder = make_recorder(make_trial_configs(tmp_path))
    for number, precision in enumerate(["fp32", "fp32", "bf16"]):
        recorder.add_trial(number, {})
        trial = start(recorder, number)
        event = TrainingStart(Phase.TRAINING, "", 0, 4, precision=precision, workers=1)
        append_event(recorder.configs.trial_dir(number), event)
        recorder.on_trial_complete(0, [trial], trial)
    shown = [message for message in caplog.messages if "trained in" in message]
    assert shown == ["trial 0 trained in fp32", "trial 2 trained in bf16"]


def test_a_sweep_without_a_number_of_trials_gives_up_after_eight_failures(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, budget={"tokens": 100, "trials": None}))
    for number in range(8):
        assert recorder.may_add(number)
        recorder.add_trial(number, {})
        trial = start(recorder, number)
        error = TrainingError("step 3", "the loss is nan.", "Continue with resume=auto.")
        recorder.note_error(trial, error)
        recorder.on_trial_error(0, [trial], trial)
    assert not recorder.may_add(8)
    assert read_trials(tmp_path)[7].reason.startswith(f"{error} In a sweep, retry with --resume --retry-failed")


@pytest.mark.parametrize(
    ("tokens", "retries", "state"), [(8, True, "failed"), (9, False, "failed"), (9, True, "unfinished")]
)
def test_a_failed_trial_stays_failed_unless_its_retry_starts(
    tokens: int, retries: bool, state: str, tmp_path: Path
) -> None:
    write_trial(tmp_path, Trial(0, {}, "failed", reports=make_reports([1])))
    start(make_recorder(make_trial_configs(tmp_path, budget={"tokens": tokens}), retry_failed=retries), 0)
    assert read_trials(tmp_path)[0].state == state
    assert read_trials(tmp_path)[0].reports == make_reports([1])


def test_the_progress_has_the_best_trial_and_a_line_for_each_running_one(mode: str, tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {}, "finished", reports=make_reports([1.25, 2], mode)))
    write_trial(tmp_path, Trial(1, {}))
    recorder = make_recorder(make_trial_configs(tmp_path, mode=mode))
    for number in (0, 1):
        start(recorder, number)
    summary, running = map(str, recorder.describe_progress().lines)
    assert summary == f"1/30 trials done  best eval/loss {SIGNS[mode] * 1.25} (trial 0, step 1)"
    assert running.startswith("trial 1  starting")


@pytest.mark.parametrize(
    ("budget", "done_ratio", "remaining_s"),
    [({}, 2 / 30, 1350), ({"time_s": 600}, 0.25, 450), ({"time_s": 6000}, 2 / 30, 1350)],
)
def test_the_time_left_goes_by_the_limit_that_comes_first(
    budget: dict[str, int], done_ratio: float, remaining_s: float, tmp_path: Path
) -> None:
    """Two of 30 trials took 100 seconds, and the sweep has run for 150."""
    write_trial(tmp_path, Trial(0, {}, "finished", sweep_s=40))
    write_trial(tmp_path, Trial(1, {}, "failed", sweep_s=100))
    write_trial(tmp_path, Trial(2, {}, sweep_s=150))
    (summary,) = make_recorder(make_trial_configs(tmp_path, budget={"trials": 30, **budget})).describe_progress().lines
    assert (summary.done_ratio, summary.remaining_s) == pytest.approx((done_ratio, remaining_s), rel=0.1)


@pytest.mark.parametrize(("state", "done"), [("unfinished", False), ("unfinished", True), ("finished", True)])
def test_a_report_is_stored_once_with_all_that_a_resume_needs(state: TrialState, done: bool, tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {}, sweep_s=900))
    recorder = make_recorder(make_trial_configs(tmp_path), {"rows": "digest"})
    trial = start(recorder, 0)
    for _ in range(2):
        report(recorder, trial, Trial(0, {}, state, reports=make_reports([2])), done=done)
    stored = read_trials(tmp_path)[0]
    assert (stored.state, stored.reports) == (state, make_reports([2]))
    assert (stored.fingerprint, stored.working_dir) == ({"rows": "digest"}, str(Path.cwd()))
    assert stored.sweep_s >= 900
    assert json.loads((tmp_path / "trials/0000/result.json").read_text())["eval/loss"] == 2


def test_a_trial_that_ends_without_a_new_report_can_be_resumed(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path))
    recorder.add_trial(0, {})
    recorder.log_trial_result(0, start(recorder, 0), {"trial": Trial(0, {}), "step": 0, "done": True})
    assert read_trials(tmp_path)[0].state == "unfinished"


@pytest.mark.parametrize(("done", "state"), [(True, "stopped"), (False, "unfinished")], ids=["stop", "pause"])
def test_a_stopped_trial_only_ends_once_tune_has_saved_it(done: bool, state: str, tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path))
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    result = {"trial": Trial(0, {}), "step": 1, "training_iteration": 1, "is_training": True, "done": done}
    recorder.on_trial_result(0, [trial], trial, result)
    trial.update_last_result(result)
    assert (result.get("should_checkpoint", False), read_trials(tmp_path)[0].state) == (done, "unfinished")
    recorder.on_trial_save(0, [trial], trial)
    assert read_trials(tmp_path)[0].state == state


def test_trials_are_asked_to_stop_only_once_the_budget_is_spent(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, budget={"tokens": 16}))
    for number in (0, 1):
        recorder.add_trial(number, {})
    stop_file = tmp_path / "trials/0000" / STOP_FILE
    stop_file.touch()  # from an earlier attempt
    trial = start(recorder, 0)
    for losses, is_spent in (([2], False), ([2, 1], True)):
        report(recorder, trial, Trial(0, {}, reports=make_reports(losses)))
        recorder.on_step_end(0, [trial])
        assert stop_file.exists() == is_spent
    start(recorder, 1)
    assert (tmp_path / "trials/0001" / STOP_FILE).exists()
    assert recorder.list_pending(1) == []


def test_an_interrupted_sweep_ends_after_its_running_trials(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path))
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    recorder.interrupt()
    recorder.on_step_end(0, [trial])
    assert (tmp_path / "trials/0000" / STOP_FILE).exists()
    assert not recorder.may_add(1)
    assert not recorder.stopper.stop_all()
    recorder.on_step_end(0, [])
    assert recorder.stopper.stop_all()


@pytest.mark.integration
def test_a_sweep_says_what_it_waits_for_unless_its_actor_is_only_starting(
    ray_cluster: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.cluster.waiting._SHORT_WAIT_S", 0)
    recorder = make_recorder(make_trial_configs(tmp_path))
    resources = PlacementGroupFactory([{"CPU": 4}])
    trial = LoggedTrial("trial", stub=True, placement_group_factory=resources)
    trial.create_placement_group_factory()
    recorder.on_step_end(0, [trial])

    def read_lines() -> list[str]:
        return [str(line) for line in recorder.describe_progress().lines[1:]]

    other = resources.to_placement_group()
    assert other.wait(60)
    own = resources.to_placement_group()
    try:
        wait_until(lambda: read_lines() == ["waiting for 1 trial with 4 CPUs"], "it says so")
        ray_cluster.util.remove_placement_group(other)
        assert own.wait(60)
        assert read_lines() == []
    finally:
        for group in (other, own):
            ray_cluster.util.remove_placement_group(group)


def test_trials_may_wait_for_their_workers_as_long_as_another_one_trains(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, set={"cluster.start_timeout_s": 1e-9}))
    trials = []
    for number in (0, 1):
        recorder.add_trial(number, {})
        trials.append(start(recorder, number))
    append_event(tmp_path / "trials/0001", PhaseStart(Phase.WAITING_FOR_WORKERS))
    recorder.describe_progress()
    recorder.on_step_end(0, trials)
    with pytest.raises(ClusterError):
        recorder.on_step_end(0, trials[1:])
    assert read_trials(tmp_path)[1].state == "unfinished"


def test_a_sweep_gives_up_if_no_trial_starts_in_time(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, set={"cluster.start_timeout_s": 1e-9}))
    with pytest.raises(ClusterError) as caught:
        recorder.on_step_end(0, [])
    assert caught.value.where == "resources"


@pytest.mark.parametrize(
    ("error", "restarts"),
    [(TrainingError("step 1", "no memory"), 0), (DivergenceError("step 1", "nan"), 0), (ActorDiedError(), 3)],
)
def test_only_a_lost_trial_is_restarted_and_a_failed_one_cannot_win(
    error: Exception, restarts: int, tmp_path: Path
) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path))
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    trial.max_failures = 3
    report(recorder, trial, Trial(0, {}, reports=make_reports([2])))
    recorder.note_error(trial, error)
    assert trial.max_failures == restarts
    recorder.on_trial_error(0, [trial], trial)
    assert read_trials(tmp_path)[0].state == "failed"
    assert read_trials(tmp_path)[0].has_diverged == isinstance(error, DivergenceError)
    assert not trial.metric_analysis


@pytest.mark.parametrize(
    "error",
    [
        StorageError("s3://runs/sweep", "has expired credentials."),
        CheckpointWriteError("step-00000002", "cannot be written."),
        OSError(errno.ENOSPC, "No space left on device"),
    ],
)
def test_a_storage_fault_stops_the_sweep_and_leaves_its_trial_unfinished(error: Exception, tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path))
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    trial.max_failures = 3
    recorder.note_error(trial, error)
    recorder.on_trial_error(0, [trial], trial)
    assert (trial.max_failures, read_trials(tmp_path)[0].state) == (0, "unfinished")
    assert not recorder.may_add(1)
    assert str(error) in str(recorder.storage_fault)


def test_a_trials_failures_count_since_its_last_checkpoint(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, set={"cluster.max_failures": 1}))
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    restarts = []
    for step in (2, 4, 6, 6):
        RunDir(recorder.configs.trial_dir(0)).saved_step.write_text(str(step))
        recorder.note_error(trial, ActorDiedError())
        trial.handle_error(ActorDiedError())
        restarts.append(trial.should_recover())
    assert restarts == [True, True, True, False]


def test_a_beaten_trial_loses_its_checkpoints_during_the_sweep(mode: str, tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, mode=mode))
    for number, (loss, leader) in enumerate([(2, 0), (1, 1), (3, 1)]):
        recorder.add_trial(number, {})
        trial = start(recorder, number)
        stored = Trial(number, {}, "finished", reports=make_reports([loss], mode))
        write_checkpoints(recorder.configs, stored)
        report(recorder, trial, stored, done=True)
        recorder.on_trial_complete(0, [trial], trial)
        assert list_trials_with_checkpoints(tmp_path) == {leader}


@pytest.mark.parametrize("state", ["finished", "stopped"])
def test_a_trials_trackers_start_with_its_run_and_learn_how_it_ended(
    state: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uploader = mock.Mock()
    start_uploaders = mock.Mock(return_value=[uploader])
    join_uploaders = mock.Mock()
    monkeypatch.setattr("raylm.tuning.recorder.start_uploaders", start_uploaders)
    monkeypatch.setattr("raylm.tuning.recorder.join_uploaders", join_uploaders)
    configs = make_trial_configs(tmp_path, model=str(tiny_model_dir), set={"metrics.report_to": ["wandb"]})
    recorder = make_recorder(configs)
    recorder.add_trial(0, {})
    trial = start(recorder, 0)
    append_attempt(configs.trial_dir(0), make_attempt(configs.build(0, {})))
    append_event(configs.trial_dir(0), PhaseStart(Phase.STARTING_WORKERS))
    if state == "finished":
        report(recorder, trial, Trial(0, {}, "finished", reports=make_reports([2])), done=True)
        recorder.on_trial_complete(0, [trial], trial)
    for _ in range(2):
        recorder.describe_progress()  # as the progress display does
        recorder.on_step_end(0, [trial])
    recorder.close()
    assert [call.args[0].metrics.report_to for call in start_uploaders.call_args_list] == [("wandb",)]
    uploader.end.assert_called_once_with(state)
    join_uploaders.assert_called_once_with([uploader])
