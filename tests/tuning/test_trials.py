"""A sweep's state in its trials' folders, and their ranking."""

from pathlib import Path

import pytest

from raylm.errors import RunDirError
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.trials import Trial, find_best, rank_trials, read_trials, write_trial
from tests.tuning.support import RATE, make_reports


def test_trials_are_ranked_by_their_best_report_unless_they_failed(mode: str) -> None:
    trials = [
        Trial(0, {}, "failed", reports=make_reports([0.0, 9.0], mode)),
        Trial(1, {}),
        Trial(2, {}, "stopped", reports=make_reports([0.5, 0.4], mode)),
        Trial(3, {}, "finished", reports=make_reports([0.9, 0.2, 0.8], mode)),
    ]
    assert [trial.number for trial in rank_trials(trials[::-1], "eval/loss", mode)] == [3, 2, 0, 1]
    assert find_best(trials, "eval/loss", mode) == (trials[3], trials[3].reports[1])
    assert find_best(trials[:2], "eval/loss", mode) is None


def test_a_training_metric_counts_at_the_end_of_a_finished_trial(mode: str) -> None:
    trials = [
        Trial(0, {}, "finished", reports=make_reports([0.1, 0.9], mode)),
        Trial(1, {}, "stopped", reports=make_reports([0.2], mode)),
        Trial(2, {}, "unfinished", reports=make_reports([0.3], mode)),
        Trial(3, {}, "finished", reports=make_reports([0.4, 0.8], mode)),
        Trial(4, {}, "failed", reports=make_reports([0.0], mode)),
    ]
    assert [trial.number for trial in rank_trials(trials, "train/loss", mode)] == [3, 0, 1, 2, 4]
    assert find_best(trials, "train/loss", mode) == (trials[3], trials[3].last)


def test_a_trial_is_read_back_exactly_and_damage_is_reported(tmp_path: Path) -> None:
    trial = Trial(3, {RATE: 0.1 + 0.2, "lora.target_modules": ["q_proj"]}, reports=make_reports([1 / 3]))
    write_trial(tmp_path, trial)
    assert read_trials(tmp_path) == {3: trial}
    (tmp_path / "trials/0003/trial.json").write_text("{")
    with pytest.raises(RunDirError, match=r"0003/trial\.json: is damaged"):
        read_trials(tmp_path)


def test_a_folder_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "trials").touch()
    with pytest.raises(RunDirError, match="trials/0000: can't be written"):
        write_trial(tmp_path, Trial(0, {}))


def test_tune_sees_a_reports_metrics_and_position() -> None:
    result = TrialReport(2, 0.5, 50, 16, 3.0, {"b": 7}).to_result("a")
    assert result == {"a": 0.5, "b": 7, "step": 2, "progress": 50, "tokens": 16, "time_this_iter_s": 3.0}
