"""A sweep's state in its trials' folders, and the budget that's computed from it."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from ray.tune.experiment import Trial as TuneTrial

from raylm.errors import DataError, RunDirError, TrainingError
from raylm.tuning.datasets import SweepData
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.trainable import TrialFailedError, describe_trial_failure
from raylm.tuning.trials import Trial, rank_trials, read_trials, write_trial
from tests.support.conversations import PAIRS, WriteDataset
from tests.tuning.support import RATE, load_sweep, make_recorder, make_reports, make_trial_configs


@pytest.mark.parametrize(("mode", "order"), [("min", [2, 3, 0, 1]), ("max", [3, 2, 0, 1])])
def test_trials_are_ranked_by_their_best_report_unless_they_failed(mode: str, order: list[int]) -> None:
    trials = [
        Trial(0, {}, "failed", reports=make_reports([0.0, 9.0])),
        Trial(1, {}),
        Trial(2, {}, "stopped", reports=make_reports([0.2, 0.8])),
        Trial(3, {}, "finished", reports=make_reports([0.9, 0.4])),
    ]
    assert [trial.number for trial in rank_trials(trials, mode)] == order


def test_a_trial_is_read_back_exactly_and_damage_is_reported(tmp_path: Path) -> None:
    trial = Trial(3, {RATE: 0.1 + 0.2, "lora.target_modules": ["q_proj"]}, reports=make_reports([1 / 3]))
    write_trial(tmp_path, trial)
    assert read_trials(tmp_path) == {3: trial}
    (tmp_path / "trials/0003/trial.json").write_text("{")
    with pytest.raises(RunDirError, match=r"0003/trial\.json: is damaged"):
        read_trials(tmp_path)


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
    write_trial(configs.sweep_dir, Trial(0, {}, "finished", reports=make_reports([1]), fingerprint=fingerprint()))
    make_recorder(configs, fingerprint())
    write_dataset(PAIRS[:7], f"{changed}.json")
    with pytest.raises(DataError, match=f"{name}.* has changed since the earlier trials"):
        make_recorder(configs, fingerprint())


def start(recorder: TrialRecorder, number: int) -> TuneTrial:
    """Starts a trial as Tune would, but without Tune's own log files, which need a running Ray."""
    trial = TuneTrial("trial", stub=True, trial_name_creator=lambda _: str(number))
    with mock.patch.object(recorder, "log_trial_start"):
        recorder.on_trial_start(0, [trial], trial)
    return trial


def test_a_sweep_without_a_number_of_trials_gives_up_after_eight_failures(tmp_path: Path) -> None:
    recorder = make_recorder(make_trial_configs(tmp_path, budget={"tokens": 100, "trials": None}))
    for number in range(8):
        assert recorder.may_add(number)
        recorder.add_trial(number, {})
        trial = start(recorder, number)
        error = TrainingError("step 3", "the loss is nan.", "Continue with training.resume=auto.")
        recorder.note_error(trial, TrialFailedError(describe_trial_failure(error)))
        recorder.on_trial_error(0, [trial], trial)
    assert not recorder.may_add(8)
    assert read_trials(tmp_path)[7].reason.startswith(f"{error} In a sweep, use --resume --retry-failed instead")


@pytest.mark.parametrize(("tokens", "state"), [(8, "failed"), (9, "unfinished")])
def test_a_failed_trial_stays_failed_unless_its_retry_starts(tokens: int, state: str, tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {}, "failed", reports=make_reports([1])))
    start(make_recorder(make_trial_configs(tmp_path, budget={"tokens": tokens}), retry_failed=True), 0)
    assert read_trials(tmp_path)[0].state == state


def test_the_progress_has_the_best_trial_and_a_line_for_each_running_one(tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {}, "finished", reports=make_reports([1.25, 2])))
    write_trial(tmp_path, Trial(1, {}))
    recorder = make_recorder(make_trial_configs(tmp_path))
    for number in (0, 1):
        start(recorder, number)
    summary, running = recorder.format_progress().lines
    assert summary == "1/30 trials done  best train/loss 1.25 (trial 0, step 1)"
    assert running.startswith("trial 1  starting")


def test_a_folder_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "trials").touch()
    with pytest.raises(RunDirError, match="trials/0000: can't be written"):
        write_trial(tmp_path, Trial(0, {}))
