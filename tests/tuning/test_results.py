"""The rows of results.csv, and the configuration in best.yaml."""

import csv
import dataclasses
import errno
import json
import re
import shlex
import statistics
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from raylm.cli.entry import parse
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.models.files.export_record import read_record
from raylm.runs.attempts import append_attempt
from raylm.runs.checkpoints.layout import CheckpointMeta, list_checkpoints, parse_checkpoint_step
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import read_metrics
from raylm.runs.resolve import resolve_model
from raylm.storage.urls import hide_secrets
from raylm.trainer.job import Resources
from raylm.trainer.supervisor import TrialReport
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.results import SweepResult, finish_sweep
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trainable import RunningTrial
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, read_trials, write_trial
from raylm.utils.formatting import align_columns, unwrap_labeled
from tests.reports.pages.parsing import NASTY, Page
from tests.support.conversations import WriteDataset
from tests.trainer.support import make_attempt, read_checkpoint
from tests.tuning.support import (
    RATE,
    SIGNS,
    list_trials_with_checkpoints,
    load_sweep,
    make_reports,
    make_trial_configs,
    read_losses,
    write_checkpoints,
)


def test_the_table_has_exact_values_and_the_best_trial_first(mode: str, tmp_path: Path) -> None:
    trials = [
        Trial(0, {}, "failed", "None", make_reports([0.5])),
        Trial(1, {RATE: 0.00011000000000000002}, "finished", reports=make_reports([1.0, 3.0], mode)),
        Trial(2, {}, "stopped", reports=make_reports([2.5, 2.0], mode)),
    ]
    table = finish_sweep(make_trial_configs(tmp_path, mode=mode), trials, interrupted=False).trials_dataframe
    sign = SIGNS[mode]
    assert table.astype(object).fillna("").to_numpy().tolist() == [
        [1, "finished", sign * 1.0, 1, sign * 3.0, 2, 16, 0.00011000000000000002, ""],
        [2, "stopped", sign * 2.0, 2, sign * 2.0, 2, 16, "", ""],
        [0, "failed", "", "", 0.5, 1, 8, "", "None"],
    ]


def test_a_spreadsheet_finds_no_formula_in_the_table(tmp_path: Path) -> None:
    formulas = ["=1+1", "+A1", "-1+A1", "@SUM(A1)", "\t=1", "'=1"]
    others = ["'quoted'", "-1e-3", "a\r=1+1"]
    reasons = [*formulas, *others]
    loss = -0.00012345678901234567
    trials = [Trial(number, {}, "failed", reason, make_reports([loss])) for number, reason in enumerate(reasons)]
    result = finish_sweep(make_trial_configs(tmp_path), trials, interrupted=False)
    with open(result.results, newline="") as file:
        rows = list(csv.DictReader(file))
    assert [row["reason"] for row in rows] == [*(f"'{text}" for text in formulas), *others]
    assert {float(row["last_value"]) for row in rows} == {loss}
    assert result.trials_dataframe["reason"].tolist() == reasons
    assert set(result.trials_dataframe["last_value"]) == {loss}


def test_the_command_to_train_again_survives_a_shell() -> None:
    path = "ann's runs/best.yaml"
    result = SweepResult("sweep", "eval/loss", "min", {}, "results.csv", False, best=0, value=1.0, best_config=path)
    assert shlex.split(str(result).partition("train it again")[2]) == ["raylm", "train", path]


@pytest.mark.parametrize(("mode", "step"), [("min", 1), ("max", 4)])
def test_a_trial_that_overfits_is_ranked_by_its_best_epoch(
    mode: str, step: int, sweep: dict[str, Any], write_dataset: WriteDataset, tmp_path: Path
) -> None:
    sweep["base"] |= {
        "data.train": str(write_dataset([("why", "yes")] * 4)),
        "data.eval": str(write_dataset([("hello", "12345678")], "e.json")),
        "training.eval_interval_steps": None,
        "training.evals_per_epoch": "auto",
    }
    sweep["mode"] = mode
    configs = load_sweep(sweep, {"export_best": False})
    trial = Trial(0, {RATE: 3e-2})
    write_trial(configs.dir.path, trial)
    data = SweepData(configs.check(), tmp_path)
    running = RunningTrial(trial, configs, data, Resources(threads=1), Machines(host_bytes=0, use_gpu=False))
    while not trial.has_ended:
        running.advance()
    result = finish_sweep(configs, [trial], interrupted=False)

    losses = [(loss, step) for step, name, loss in read_losses(configs.trial_dir(0)) if name == "eval/loss"]
    assert [report.step for report in trial.reports] == [1, 2, 3, 4]
    assert (result.value, result.step) == {"min": min, "max": max}[mode](losses)
    assert (result.export_dir, result.export_failed) == (None, False)
    kept = list_checkpoints(configs.dir.path / "best/checkpoints")
    assert [parse_checkpoint_step(path) for path in kept] == [step]
    assert result.checkpoint == str(kept[0])
    best = load_config(TrainConfig, result.best_config)
    assert (best.exports_best, best.checkpoint.mode) == (True, mode)
    assert finish_sweep(load_sweep(sweep), [trial], interrupted=True).export_dir is None

    with mock.patch.object(Path, "symlink_to", side_effect=OSError(errno.EOPNOTSUPP, "Operation not supported")):
        unlinked = finish_sweep(load_sweep(sweep, {"export_best": True}), [trial], interrupted=False)
    assert unlinked.export_dir == str(configs.trial_dir(0) / "export")
    assert Path(unlinked.export_dir, "model.safetensors").is_file()
    assert read_record(Path(unlinked.export_dir)).step == step
    assert not unlinked.export_failed
    for name in ("", "best", "best/export"):
        assert resolve_model(str(configs.dir.path / name)).weights == unlinked.export_dir
    exported = Path(unlinked.export_dir, "model.safetensors").stat()
    assert not finish_sweep(load_sweep(sweep), [trial], interrupted=False).export_failed
    assert Path(unlinked.export_dir, "model.safetensors").stat().st_ino == exported.st_ino


def test_a_training_metric_keeps_and_exports_its_last_report(sweep: dict[str, Any], tmp_path: Path) -> None:
    """The learning rate only falls, so its first report is its highest."""
    sweep["base"] |= {"checkpoint.interval_steps": 1, "schedule.name": "linear", "schedule.warmup_steps": 0}
    configs = load_sweep(sweep, {"metric": "train/learning_rate", "mode": "max"})
    trial = Trial(0, {RATE: 3e-2})
    write_trial(configs.dir.path, trial)
    data = SweepData(configs.check(), tmp_path)
    running = RunningTrial(trial, configs, data, Resources(threads=1), Machines(host_bytes=0, use_gpu=False))
    while not trial.has_ended:
        running.advance()
    result = finish_sweep(configs, [trial], interrupted=False)

    lines = [line for line in read_metrics(configs.trial_dir(0)) if "train/loss" in line]
    assert [report.value for report in trial.reports] == [line["train/learning_rate"] for line in lines]
    assert result.value == trial.last.value < trial.reports[0].value
    assert [parse_checkpoint_step(path) for path in list_checkpoints(configs.dir.path / "best/checkpoints")] == [4]
    assert read_record(Path(result.export_dir)).step == 4
    (row,) = result.ranking.rows
    assert row.step_s == statistics.median(line["train/step_s"] for line in lines)
    state = read_checkpoint(Path(result.checkpoint))
    assert row.optimizer_bytes == sum(value.nbytes for name, value in state.items() if name.startswith("optimizer/"))


def test_the_summary_and_the_report_show_the_same_ranking(tmp_path: Path) -> None:
    trials = [
        Trial(0, {RATE: 0.1, "data.train": "https://host/a?signature=secret"}, "finished", reports=make_reports([2])),
        Trial(1, {RATE: 0.2, "data.train": NASTY}, "finished", reports=make_reports([1])),
    ]
    result = finish_sweep(make_trial_configs(tmp_path, export_best=False), trials, interrupted=False)
    html = Path(result.report).read_text()
    table = Page(html).tables[0]
    assert [row[:2] for row in table[1:]] == [["0.2", NASTY], ["0.1", hide_secrets(trials[0].settings["data.train"])]]
    assert str(result).splitlines()[:3] == align_columns(table)
    assert len(result.ranking.notes) == 2
    for note in result.ranking.notes:
        assert note in unwrap_labeled(str(result))
        assert note in Page(html).text
    assert "signature=secret" not in html + str(result) + json.dumps(dataclasses.asdict(result))


def test_an_unreported_step_never_stands_in_for_the_ranked_one(tmp_path: Path) -> None:
    configs = make_trial_configs(tmp_path)
    writer = CheckpointWriter(configs.trial_dir(0) / "checkpoints", asynchronous=False)
    writer.save({"w": TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(2, score=0.1))
    result = finish_sweep(configs, [Trial(0, {}, "finished", reports=make_reports([0.2]))], interrupted=False)
    assert (result.step, result.checkpoint, result.export_failed) == (1, None, True)


def test_a_score_whose_checkpoint_was_never_completed_cannot_win(tmp_path: Path) -> None:
    configs = make_trial_configs(tmp_path, export_best=False)
    finished = Trial(0, {}, "finished", reports=make_reports([0.5]))
    killed = Trial(1, {}, reports=make_reports([0.6]))
    for trial in (finished, killed):
        write_checkpoints(configs, trial)
    killed.reports = make_reports([0.6, 0.1])
    result = finish_sweep(configs, [finished, killed], interrupted=True)
    assert (result.best, result.value) == (0, 0.5)
    assert result.trials_dataframe["value"].tolist() == [0.5, 0.6]


@pytest.mark.parametrize(("rate", "is_above"), [(3e-5, True), (1e-5, False)])
def test_a_winner_above_the_default_rate_comes_with_a_check_for_forgetting(
    rate: float, is_above: bool, tmp_path: Path
) -> None:
    configs = make_trial_configs(tmp_path, export_best=False, **{"base.learning_rate": 3e-5})
    result = finish_sweep(configs, [Trial(0, {RATE: rate}, "finished", reports=make_reports([1]))], interrupted=False)
    commands = re.findall("raylm (evaluate .*)", str(dataclasses.replace(result, export_dir="model")))
    assert len(commands) == is_above
    for command in commands:
        options = parse(command.split())
        assert set(load_config(EvaluateConfig, options.config, options.overrides).tasks) == {"arc_easy", "piqa"}


def test_a_tied_sweep_of_an_earlier_release_keeps_the_winner_that_has_weights(tmp_path: Path) -> None:
    """Those gave ties to the lower rate and the earlier step, and deleted the other checkpoints."""
    configs = make_trial_configs(tmp_path, export_best=False, metric="eval/perplexity")
    for number, (rate, loss) in enumerate([(1e-5, 0.4), (1e-6, 0.6)]):
        reports = [{"step": step, "value": 1.0, "metrics": {"eval/loss": loss / step}} for step in (1, 2)]
        stored = {"number": number, "settings": {RATE: rate}, "state": "finished", "reports": reports, "format": 15}
        configs.trial_dir(number).mkdir(parents=True)
        (configs.trial_dir(number) / "trial.json").write_text(json.dumps(stored))
    write_checkpoints(configs, Trial(1, {}, reports=make_reports([1])))
    added = Trial(2, {RATE: 1e-4}, "finished", reports=[TrialReport(1, 1.0, tie_break=0.5)], has_comparable_loss=True)
    result = finish_sweep(configs, [*read_trials(tmp_path).values(), added], interrupted=False)
    assert (result.best, result.step) == (1, 1)
    assert Path(result.checkpoint or "").is_dir()


def test_the_runner_up_keeps_its_checkpoints_while_the_leader_may_still_fail(tmp_path: Path) -> None:
    configs = make_trial_configs(tmp_path, export_best=False)
    trials = [
        Trial(0, {}, "finished", reports=make_reports([0.2, 0.9])),
        Trial(1, {}, "finished", reports=make_reports([0.5, 0.4])),
        Trial(2, {}, "unfinished", reports=make_reports([0.1])),
    ]
    for trial in trials:
        write_checkpoints(configs, trial)
    assert finish_sweep(configs, trials, interrupted=True).best == 2
    assert list_trials_with_checkpoints(tmp_path) == {0, 2}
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
    base = {"model": {"path": "m"}, "data": {"train": "rows.json", "eval_ratio": 0}, "run": run}
    space = {"optimizer.learning_rate": {"choice": [0.5]}}
    trial_configs = TrialConfigs(
        load_config(SweepConfig, {"base": base, "space": space, "search": "grid"}), SweepDir(tmp_path)
    )
    trial = Trial(0, {"optimizer.learning_rate": 0.5}, "finished", reports=[TrialReport(1, 2.0, 1, 8)])
    result = finish_sweep(trial_configs, [trial], interrupted=False)
    assert result.best_config is not None
    best = load_config(TrainConfig, result.best_config)
    expected = load_config(TrainConfig, base)
    assert (best.run, best.checkpoint) == (expected.run, expected.checkpoint)
    assert (best.data.train[0].path, best.optimizer.learning_rate) == (str(tmp_path / "rows.json"), 0.5)


@pytest.mark.parametrize(("keep", "kept"), [("best", {1}), ("all", {0, 1, 2})])
def test_the_trial_with_the_best_report_wins_and_keeps_its_checkpoints(
    keep: str, kept: set[int], mode: str, tmp_path: Path
) -> None:
    configs = make_trial_configs(tmp_path, mode=mode, keep=keep)
    trials = [
        Trial(0, {RATE: 0.1}, "stopped", reports=make_reports([4], mode)),
        Trial(1, {RATE: 0.2}, "finished", reports=make_reports([8, 1, 7], mode)),
        Trial(2, {RATE: 0.3}, "finished", reports=make_reports([9, 3, 2], mode)),
    ]
    for trial in trials:
        write_checkpoints(configs, trial)
    result = finish_sweep(configs, trials, interrupted=False)
    assert (result.best, result.step, result.value, result.settings) == (1, 2, SIGNS[mode], {RATE: 0.2})
    assert (result.mode, result.states) == (mode, {"stopped": 1, "finished": 2})
    assert Path(result.checkpoint or "").resolve() == tmp_path / "trials/0001/checkpoints/step-00000002"
    assert list_trials_with_checkpoints(tmp_path) == kept
    assert (result.export_dir, result.export_failed) == (None, True), "the checkpoints have no model"


@pytest.mark.parametrize(("key", "epochs"), [("run.seed", "auto"), ("training.global_batch_size", 2.5)])
def test_the_best_configuration_has_the_steps_that_the_sweep_chose(
    key: str, epochs: object, tiny_model_dir: Path, tmp_path: Path
) -> None:
    configs = make_trial_configs(tmp_path, model=str(tiny_model_dir), space={key: {"choice": [6]}})
    trial = Trial(0, {key: 6}, "finished", reports=make_reports([1]))
    write_trial(tmp_path, trial)
    chosen = configs.build(0, {"training.global_batch_size": 6, "training.num_epochs": 2.5})
    append_attempt(configs.trial_dir(0), make_attempt(chosen))
    training = load_config(TrainConfig, finish_sweep(configs, [trial], interrupted=False).best_config).training
    assert (training.global_batch_size, training.num_epochs) == (6, epochs)
