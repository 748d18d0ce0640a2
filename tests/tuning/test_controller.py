"""The driver's side of a sweep without Ray: trial numbers, plans, budgets, results and the progress table."""

import csv
import json
import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml

import raylm
from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError, RunDirError
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import Piece
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import EventsWriter
from raylm.runs.trackers import uploader
from raylm.training.job import Resources
from raylm.tuning.controller import SweepController, TrialPlan
from raylm.tuning.journal import Journal, SweepState, TrialReport, read_journal
from raylm.tuning.progress import SweepProgress
from raylm.tuning.results import finish_sweep
from raylm.tuning.run import outline_sweep, resume_sweep, run_sweep
from raylm.tuning.search import Search
from raylm.tuning.space import format_settings
from raylm.tuning.trial_configs import TrialConfigs
from tests.conftest import PAIRS


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> dict[str, Any]:
    return {
        "base": {
            "model": {"path": str(tiny_model_dir)},
            "data": {"train": str(write_dataset(PAIRS)), "max_seq_len": 64},
            "training": {"global_batch_size": 4, "max_steps": 4},
            "checkpoint": {"interval_steps": 2},
            "metrics": {"report_to": []},
        },
        "dir": str(tmp_path / "sweep"),
        "space": {"optimizer.learning_rate": {"loguniform": [1e-5, 1e-3]}},
        "budget": {"trials": 3},
        "export_best": False,
    }


def make_trial_configs(settings: dict[str, Any], **overrides: Any) -> TrialConfigs:
    config = load_config(SweepConfig, {**settings, **overrides})
    return TrialConfigs(config, Path(config.dir))


def make_controller(settings: dict[str, Any], *, retry_failed: bool = False, **overrides: Any) -> SweepController:
    trial_configs = make_trial_configs(settings, **overrides)
    folder = trial_configs.sweep_dir
    folder.mkdir(exist_ok=True)
    return SweepController(
        trial_configs,
        Search(trial_configs),
        Journal(folder),
        Resources(1, 1, False, threads=1),
        retry_failed=retry_failed,
    )


def start(controller: SweepController) -> int | None:
    """Starts the next trial and returns its number."""
    plan = controller.start_next_trial()
    return plan.number if plan else None


def report(step: int, value: float, tokens: int = 10) -> TrialReport:
    return TrialReport(step, value, 4, tokens)


def test_a_tracker_that_fails_does_not_fail_a_trial(
    settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(uploader, "POLL_S", 0.02)
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "0")
    settings["base"]["metrics"] = {"report_to": ["mlflow"], "mlflow": {"tracking_uri": "http://127.0.0.1:9"}}
    controller = make_controller(settings)
    assert start(controller) == 0
    controller.trial_dir(0).mkdir(parents=True)
    (controller.trial_dir(0) / "metrics.jsonl").write_text(
        json.dumps({"step": 1, "time": 1.0, "train/loss": 2.0}) + "\n"
    )
    controller.record_report(0, report(4, 0.5))
    controller.record_end(0, "finished")
    controller.close()
    (trial,) = read_journal(controller.sweep_dir).trials.values()
    assert trial.state == "finished"
    assert f"mlflow lacks metrics of {controller.trial_dir(0)}" in caplog.text


def test_each_trial_is_a_separate_run_in_trackers(settings: dict[str, Any]) -> None:
    settings["base"]["metrics"] = {"report_to": ["tensorboard"]}
    controller = make_controller(settings)
    assert [start(controller), start(controller)] == [0, 1]
    assert b"a sweep controller" in pickle.dumps(
        controller
    )  # Ray Tune pickles its stopper; open trackers cannot be pickled
    for number in (0, 1):
        controller.trial_dir(number).mkdir(parents=True)
        line = {"step": 1, "time": 1.0, "train/loss": 2.0}
        (controller.trial_dir(number) / "metrics.jsonl").write_text(json.dumps(line) + "\n")
    controller.record_end(0, "failed", "no memory")
    controller.close()
    for number in (0, 1):
        record = json.loads((controller.trial_dir(number) / "tracking" / "tensorboard.json").read_text())
        assert record["sent"] == {"train/loss": 1}


@pytest.mark.parametrize(("last", "reason"), [(2, "the evaluation no longer improves"), (4, "")])
def test_a_trial_that_stopped_early_has_a_reason(settings: dict[str, Any], last: int, reason: str) -> None:
    controller = make_controller(settings)
    start(controller)
    controller.trial_dir(0).mkdir(parents=True)
    (controller.trial_dir(0) / "stopped.txt").write_text("the evaluation no longer improves")
    controller.record_report(0, report(last, 1.0))
    controller.record_end(0, "finished")
    assert (controller.state.trials[0].state, controller.state.trials[0].reason) == ("finished", reason)


def test_each_trial_within_the_budget_gets_a_number_and_a_plan(settings: dict[str, Any]) -> None:
    controller = make_controller(settings)
    plans = [controller.start_next_trial() for _ in range(4)]
    assert [plan and plan.number for plan in plans] == [0, 1, 2, None]
    plan = plans[1]
    assert isinstance(plan, TrialPlan)
    assert (plan.metric, plan.interval, plan.reported_step, plan.resources.threads) == ("train/loss", 2, 0, 1)
    assert (
        plan.resolved.config.optimizer.learning_rate == controller.state.trials[1].settings["optimizer.learning_rate"]
    )
    assert plan.resolved.config.run.dir == str(controller.sweep_dir / "trials" / "0001")


def test_a_resumed_sweep_starts_with_unfinished_trials_and_skips_ended_ones(settings: dict[str, Any]) -> None:
    first = make_controller(settings)
    assert [start(first) for _ in range(3)] == [0, 1, 2]
    first.record_report(0, report(2, 1.0))
    first.record_end(0, "finished")
    first.record_end(1, "failed", "out of memory")
    first.record_report(2, report(2, 0.5))
    second = make_controller(settings)
    assert second.state.trials[1].reason == "out of memory"
    plan = second.start_next_trial()
    assert plan
    assert (plan.number, plan.reported_step, second.start_next_trial()) == (2, 2, None)
    assert second.state.trials[2].settings == first.state.trials[2].settings
    third = make_controller(settings, retry_failed=True, budget={"trials": 4})
    assert [start(third) for _ in range(4)] == [1, 2, 3, None]


def test_a_sweep_ends_when_it_reaches_a_limit_of_the_budget(settings: dict[str, Any]) -> None:
    tokens = make_controller(settings, budget={"tokens": 25})
    assert start(tokens) == 0
    tokens.record_report(0, report(2, 1.0, tokens=20))
    assert not tokens.is_over()
    tokens.record_report(0, report(4, 1.0, tokens=30))
    assert tokens.is_over()
    assert start(tokens) is None
    assert start(make_controller({**settings, "dir": settings["dir"] + "-2"}, budget={"time_s": 1e-9})) is None


def test_a_trial_with_invalid_settings_fails_with_a_reason(settings: dict[str, Any]) -> None:
    """The checks before the start use the ends of ranges: 2 and 4 are valid, 3 is not."""
    space = {"fsdp.shard_size": {"integers": [2, 4]}}
    changes = {"space": space, "set": {"training.strategy": "fsdp", "cluster.num_workers": 4}, "budget": {"trials": 9}}
    invalid = {"fsdp.shard_size": 3}
    searches = {seed: Search(make_trial_configs(settings, seed=seed, **changes)) for seed in range(20)}
    seed = next(seed for seed, search in searches.items() if search.suggest(0, SweepState()) == invalid)
    controller = make_controller(settings, seed=seed, **changes)
    started = [number for number in iter(lambda: start(controller), None)]
    failed = [trial for trial in controller.state.trials.values() if trial.state == "failed"]
    assert failed[0].number == 0
    assert len(started) + len(failed) == 9
    assert "does not divide cluster.num_workers" in failed[0].reason
    assert Path(
        finish_sweep(make_trial_configs(settings), controller.state, interrupted=False, started=0.0).results
    ).is_file()


def test_a_closed_controller_has_its_time_and_no_running_trials(settings: dict[str, Any]) -> None:
    controller = make_controller(settings)
    start(controller)
    controller.close()
    assert controller.state.seconds > 0
    assert controller.state.trials[0].state == "unfinished"


def test_a_sweep_ends_after_eight_failures_in_a_row(settings: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    """Failed trials use no tokens, so the budget would never end the sweep."""
    controller = make_controller(settings, budget={"tokens": 100})
    for number in range(3):
        assert start(controller) == number
        controller.record_end(number, "failed", "no memory")
    assert start(controller) == 3
    controller.record_report(3, report(2, 1.0, tokens=1))
    controller.record_end(3, "failed", "no memory")
    for number in range(4, 12):
        assert start(controller) == number
        controller.record_end(number, "failed", f"no memory for {number}")
    assert start(controller) is None
    assert "8 trials in a row failed, so no more are started. Last reason: no memory for 11" in caplog.text


def test_only_the_best_trial_keeps_its_checkpoints(settings: dict[str, Any]) -> None:
    """Trial 0 had the best loss at step 2. Trial 1 ended later with a worse one."""
    controller = make_controller(settings)
    for number, losses in enumerate([(0.2, 0.9), (0.5, 0.4)]):
        assert start(controller) == number
        writer = CheckpointWriter(
            controller.trial_dir(number) / "checkpoints", asynchronous=False, keep_last=1, keep_best=True
        )
        for step, loss in zip((2, 4), losses, strict=True):
            writer.save({"w": Piece(torch.ones(2), 0, (2,))}, CheckpointMeta(step, score=loss))
            controller.record_report(number, report(step, loss))
        controller.record_end(number, "finished")
    assert [path.parent.parent.name for path in controller.sweep_dir.rglob("step-*")] == ["0000", "0000"]
    result = finish_sweep(make_trial_configs(settings), controller.state, interrupted=False, started=0.0)
    assert (result.best, result.step, result.value) == (0, 2, 0.2)
    assert result.checkpoint == str(controller.sweep_dir / "best" / "checkpoints" / "step-00000002")
    assert Path(result.checkpoint).is_dir()
    best = yaml.safe_load(Path(result.best_config or "").read_text())
    assert best["optimizer"]["learning_rate"] == result.settings["optimizer.learning_rate"]
    rows = list(csv.DictReader(Path(result.results).read_text().splitlines()))
    assert [(row["trial"], row["value"], row["last_value"]) for row in rows] == [
        ("0", "0.2", "0.9"),
        ("1", "0.4", "0.4"),
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["tune/lora.yaml", "--retry-failed"], "retry_failed: is for a sweep that is resumed"),
        (["--resume", "x", "--dry-run"], "--dry-run: excludes --resume"),
    ],
)
def test_options_that_would_be_ignored_are_rejected(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sweep", *arguments]) == 2
    assert message in capsys.readouterr().err
    with pytest.raises(ConfigError, match="retry_failed: is for a sweep that is resumed"):
        raylm.sweep({}, retry_failed=True)


def test_the_progress_table_has_settings_steps_best_value_and_time_left(settings: dict[str, Any]) -> None:
    controller = make_controller(settings)
    assert [start(controller), start(controller)] == [0, 1]
    controller.record_report(0, report(2, 1.25))
    controller.record_report(0, report(4, 1.5))
    controller.record_end(0, "finished")
    controller.trial_dir(1).mkdir(parents=True)
    shown = SweepProgress(controller)
    assert shown.format_lines()[2].split()[:4] == ["1", "starting", "its", "workers"]
    EventsWriter(controller.trial_dir(1)).write("loading the model")
    assert shown.format_lines()[2].split()[:4] == ["1", "loading", "the", "model"]
    controller.record_report(1, report(2, 2.0))
    (controller.trial_dir(1) / "metrics.jsonl").write_text(json.dumps({"step": 3, "train/step_s": 7.0}) + "\n")
    summary, headings, running, ended = shown.format_lines()
    assert summary.startswith("2 of 3 trials: 1 finished, 1 running; best 1.25 (trial 0, step 2)")
    assert headings.split() == ["trial", "state", "step", "best", "left", "settings"]
    assert running.split()[:-1] == ["1", "running", "3/4", "2", "0:07"]
    assert ended.split()[:-1] == ["0", "finished", "4/4", "1.25"]
    assert ended.endswith(format_settings(controller.state.trials[0].settings))
    controller.record_end(1, "failed", "no memory")
    assert start(controller) == 2
    controller.record_end(2, "stopped")
    assert shown.format_lines()[0] == "3 of 3 trials: 1 failed, 1 finished, 1 stopped; best 1.25 (trial 0, step 2)"


def test_a_folder_with_other_files_is_rejected(settings: dict[str, Any], tmp_path: Path) -> None:
    config = load_config(SweepConfig, settings)
    (tmp_path / "sweep").mkdir()
    (tmp_path / "sweep" / "sweep.yaml").write_text("method: bayes  # of another tool")
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        run_sweep(config)
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        outline_sweep(config)
    with pytest.raises(RunDirError, match="contains no sweep"):
        resume_sweep(tmp_path / "sweep")
    assert [path.name for path in (tmp_path / "sweep").iterdir()] == ["sweep.yaml"]


def test_errors_name_the_configuration_file(settings: dict[str, Any], tmp_path: Path, capsys: Any) -> None:
    file = tmp_path / "wrong.yaml"
    file.write_text(yaml.safe_dump({**settings, "metric": "train/los"}))
    for arguments in ([str(file)], [str(file), "--dry-run"]):
        assert main(["sweep", *arguments]) == 2
        error = f"error: {file}: metric: 'train/los' is not a metric of a run. Did you mean train/loss?\n"
        assert capsys.readouterr().err == error
