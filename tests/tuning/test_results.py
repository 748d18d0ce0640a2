"""The rows of results.csv, and the configuration in best.yaml."""

from pathlib import Path

import pytest
import torch

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.tuning.results import finish_sweep
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TrialReport
from tests.tuning.support import RATE, make_reports, make_trial_configs


def test_the_table_has_exact_values_and_the_best_trial_first(tmp_path: Path) -> None:
    trials = [
        Trial(0, {}, "failed", "None", make_reports([0.5])),
        Trial(1, {RATE: 0.00011000000000000002}, "finished", reports=make_reports([1.0, 3.0])),
    ]
    table = finish_sweep(make_trial_configs(tmp_path), trials, interrupted=False).trials_dataframe
    assert table.astype(object).fillna("").to_numpy().tolist() == [
        [1, "finished", 1.0, 1, 3.0, 2, 16, 0.00011000000000000002, ""],
        [0, "failed", "", "", 0.5, 1, 8, "", "None"],
    ]


def test_the_runner_up_keeps_its_checkpoints_while_the_leader_may_still_fail(tmp_path: Path) -> None:
    configs = make_trial_configs(tmp_path, export_best=False)
    trials = [
        Trial(0, {}, "finished", reports=make_reports([0.2, 0.9])),
        Trial(1, {}, "finished", reports=make_reports([0.5, 0.4])),
        Trial(2, {}, "unfinished", reports=make_reports([0.1])),
    ]
    for trial in trials:
        writer = CheckpointWriter(configs.trial_dir(trial.number) / "checkpoints", asynchronous=False)
        for report in trial.reports:
            writer.save({"w": TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(report.step, score=report.value))
    assert finish_sweep(configs, trials, interrupted=True).best == 2
    assert {path.parent.parent.name for path in tmp_path.glob("trials/*/*/step-*")} == {"0000", "0002"}
    trials[2].state = "failed"
    result = finish_sweep(configs, trials, interrupted=False)
    assert Path(result.checkpoint or "").resolve() == tmp_path / "trials/0000/checkpoints/step-00000001"
    finish_sweep(configs, trials[2:], interrupted=False)
    assert not list(tmp_path.glob("best*"))


@pytest.mark.parametrize("run", [{}, {"output": "mine"}, {"output": "mine", "storage_path": "s3://bucket/runs"}])
def test_in_a_job_the_best_configuration_has_absolute_inputs_and_the_run_dir_of_the_base(
    run: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No trial uses `output` of the base, so it may be relative. tests/e2e/test_jobs.py submits a real job."""
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rows.json").touch()
    base = {"model": {"path": "m"}, "data": {"train": "rows.json"}, "run": run}
    space = {"optimizer.learning_rate": {"choice": [0.5]}}
    trial_configs = TrialConfigs(load_config(SweepConfig, {"base": base, "space": space, "search": "grid"}), tmp_path)
    trial = Trial(0, {"optimizer.learning_rate": 0.5}, "finished", reports=[TrialReport(1, 2.0, 1, 8)])
    result = finish_sweep(trial_configs, [trial], interrupted=False)
    assert result.best_config is not None
    best = load_config(TrainConfig, result.best_config)
    expected = load_config(TrainConfig, base)
    assert (best.run, best.checkpoint) == (expected.run, expected.checkpoint)
    assert (best.data.train[0].path, best.optimizer.learning_rate) == (str(tmp_path / "rows.json"), 0.5)
