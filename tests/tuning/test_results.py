"""The rows of results.csv, and the configuration in best.yaml."""

from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.tuning.journal import SweepState, Trial, TrialReport
from raylm.tuning.results import build_result_rows, finish_sweep
from raylm.tuning.trial_configs import TrialConfigs


@pytest.fixture
def sweep(tmp_path: Path) -> tuple[TrialConfigs, SweepState]:
    config = load_config(
        SweepConfig,
        {
            "base": {"model": {"path": "m"}, "data": {"train": "d"}},
            "space": {"optimizer.name": {"choice": ["adamw", "sgd"]}, "optimizer.learning_rate": "suggested"},
            "budget": {"trials": 9},
        },
    )
    trials = {}
    for number in range(6):
        settings: dict[str, Any] = {
            "optimizer.name": ["adamw", "sgd"][number % 2],
            "optimizer.learning_rate": 10.0 ** -(1 + number),
        }
        reports = [TrialReport(step, 2.0 - number / 10 - step / 100, 2, step * 8) for step in (1, 2)]
        trials[number] = Trial(number, settings, "finished", reports=reports)
    trials[5].state = "failed"
    trials[5].reason = "<b>out</b> of memory"
    trials[6] = Trial(6, {"optimizer.name": "sgd"}, "failed", "the loss is nan")
    return TrialConfigs(config, tmp_path), SweepState(trials, seconds=61.0)


def test_the_best_trial_is_first_and_those_without_a_report_are_last(sweep: tuple[TrialConfigs, SweepState]) -> None:
    trial_configs, state = sweep
    rows = build_result_rows(trial_configs, state)
    assert [row["trial"] for row in rows] == [5, 4, 3, 2, 1, 0, 6]
    assert (rows[1]["value"], rows[1]["step"], rows[1]["tokens"]) == (1.58, 2, 16)
    assert rows[-1]["optimizer.learning_rate"] is None


def test_the_table_of_trials_has_the_exact_values(sweep: tuple[TrialConfigs, SweepState]) -> None:
    trial_configs, state = sweep
    state.trials[4].settings["optimizer.learning_rate"] = 0.00011000000000000002
    state.trials[6].reason = "None"
    table = finish_sweep(trial_configs, state, interrupted=False, started=0.0).trials_dataframe
    assert table["trial"].tolist() == [5, 4, 3, 2, 1, 0, 6]
    assert table["optimizer.learning_rate"][1] == 0.00011000000000000002
    assert table["value"].isna().tolist() == [False] * 6 + [True]
    assert table["reason"][6] == "None"


@pytest.mark.parametrize("run", [{}, {"dir": "mine"}, {"dir": "mine", "storage_path": "s3://bucket/runs"}])
def test_in_a_job_the_best_configuration_has_absolute_inputs_and_the_run_dir_of_the_base(
    run: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No trial uses `run.dir` of the base, so it may be relative. tests/e2e/test_jobs.py submits a real job."""
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.json").touch()
    base = {"model": {"path": "m"}, "data": {"train": "rows.json"}, "run": run}
    space = {"optimizer.learning_rate": {"choice": [0.5]}}
    trial_configs = TrialConfigs(load_config(SweepConfig, {"base": base, "space": space, "search": "grid"}), tmp_path)
    trial = Trial(0, {"optimizer.learning_rate": 0.5}, "finished", reports=[TrialReport(1, 2.0, 1, 8)])
    result = finish_sweep(trial_configs, SweepState({0: trial}), interrupted=False, started=0.0)
    assert result.best_config is not None
    best = load_config(TrainConfig, result.best_config)
    expected = load_config(TrainConfig, base)
    assert (best.run, best.checkpoint) == (expected.run, expected.checkpoint)
    assert (best.data.train[0].path, best.optimizer.learning_rate) == (str(tmp_path / "rows.json"), 0.5)
