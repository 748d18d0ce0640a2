"""The driver's side of a sweep: what it refuses, plans, stores and resumes. test_sweep.py adds Ray Tune."""

import shutil
from contextlib import chdir
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import yaml

import raylm
from raylm.cli import main
from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, DataError, RunDirError
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.run import SweepOutline, outline_sweep, resume_sweep, run_sweep
from raylm.tuning.trials import write_trial
from tests.data.support import make_texts
from tests.support.conversations import PAIRS, WriteDataset
from tests.tuning.support import RATE, SIGNS, make_reports


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["tune/lora.yaml", "--retry-failed"], "retry_failed: only applies when resuming a sweep"),
        (["--resume", "x", "--dry-run"], "--dry-run: can't be combined with --resume"),
    ],
)
def test_options_that_would_be_ignored_are_rejected(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sweep", *arguments]) == 2
    assert message in capsys.readouterr().err
    with pytest.raises(ConfigError, match="retry_failed: only applies when resuming a sweep"):
        raylm.sweep({}, retry_failed=True)


def test_a_folder_with_other_files_is_rejected(sweep: dict[str, Any], tmp_path: Path) -> None:
    config = load_config(SweepConfig, sweep)
    (tmp_path / "sweep").mkdir()
    (tmp_path / "sweep" / "sweep.yaml").write_text("method: bayes  # of another tool")
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        run_sweep(config)
    with pytest.raises(RunDirError, match="is not empty and contains no sweep"):
        outline_sweep(config)
    with pytest.raises(RunDirError, match="contains no sweep"):
        resume_sweep(tmp_path / "sweep")
    assert [path.name for path in (tmp_path / "sweep").iterdir()] == ["sweep.yaml"]


def test_errors_name_the_configuration_file(sweep: dict[str, Any], tmp_path: Path, capsys: Any) -> None:
    file = tmp_path / "wrong.yaml"
    file.write_text(yaml.safe_dump({**sweep, "metric": "train/los"}))
    for arguments in ([str(file)], [str(file), "--dry-run"]):
        assert main(["sweep", *arguments]) == 2
        error = f"error: {file}: metric: 'train/los' is not a known metric. Did you mean train/loss?\n"
        assert capsys.readouterr().err == error


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> mock.MagicMock:
    """Replaces the functions that need Ray. The cluster has nine CPUs, trial 0 fails, and trial 1 is best at step 2."""

    def run_trials(recorder: TrialRecorder, *plan: object) -> None:
        functions.pending = recorder.list_pending(1)
        for number in functions.pending:
            recorder.add_trial(number, recorder.configs.build_grid()[number])
            trial = recorder.trials[number]
            trial.state = "finished" if number else "failed"
            trial.reports = make_reports([2, 1, 3], recorder.configs.config.mode)
            write_trial(recorder.configs.dir.path, trial)
        functions.after_trials()

    functions = mock.MagicMock()
    functions.list_nodes.return_value = [Node({"CPU": 9})]
    functions.run_on_tune.side_effect = run_trials
    for name in ("connect_to_ray", "list_nodes", "check_trial_nodes"):
        monkeypatch.setattr(f"raylm.tuning.run.{name}", getattr(functions, name))
    monkeypatch.setattr("raylm.tuning.resources.list_nodes", functions.list_nodes)
    monkeypatch.setattr("raylm.tuning.ray_tune.run_on_tune", functions.run_on_tune)
    return functions


@pytest.mark.parametrize(("mode", "limit", "expected"), [("min", "auto", 4), ("max", 3, 3)])
def test_a_sweep_runs_with_its_resources_and_returns_its_best_trial(
    mode: str, limit: object, expected: int, sweep: dict[str, Any], driver: mock.MagicMock
) -> None:
    sweep |= {"mode": mode, "max_concurrent_trials": limit, "resources": {"cpus_per_worker": 2}}
    result = raylm.sweep(sweep, {"cluster.address": "head:6379", "cluster.max_failures": 7})
    assert driver.connect_to_ray.call_args.args == ("head:6379",)
    driver.check_trial_nodes.assert_called_once()
    recorder, _, resources, _, concurrency = driver.run_on_tune.call_args.args
    assert (resources.cpus_per_worker, concurrency, recorder.cluster.max_failures) == (2, expected, 7)
    assert (result.best, result.step, result.value, result.interrupted) == (1, 2, SIGNS[mode], False)
    with pytest.raises(RunDirError) as caught:
        raylm.sweep(sweep)
    assert caught.value.where == sweep["output"]


@pytest.mark.parametrize("repeats_settings", [False, True])
def test_a_resumed_sweep_keeps_its_settings_and_data_and_takes_a_new_budget(
    repeats_settings: bool, sweep: dict[str, Any], driver: mock.MagicMock, write_dataset: WriteDataset, tmp_path: Path
) -> None:
    sweep["mode"] = "max"
    sweep["base"]["data.train"] = "data.json"
    with chdir(tmp_path):
        raylm.sweep(sweep, trials=1, resume="auto")
    arguments = {"config": sweep, "resume": "auto"} if repeats_settings else {"resume": sweep["output"]}
    result = raylm.sweep(**arguments, trials=2)
    assert (driver.pending, result.mode, result.best, result.step) == ([1], "max", 1, 2)
    raylm.sweep(**arguments, retry_failed=True)
    assert driver.pending == [0]
    with pytest.raises(ConfigError) as caught:
        raylm.sweep(**arguments, mode="min")
    assert caught.value.where == sweep["output"]
    write_dataset(PAIRS[7:])
    with pytest.raises(DataError, match=r"data\.train"):
        raylm.sweep(**arguments)


def test_a_searchers_error_leaves_the_results_so_far(sweep: dict[str, Any], driver: mock.MagicMock) -> None:
    driver.after_trials.side_effect = KeyError
    with pytest.raises(KeyError):
        raylm.sweep(sweep)
    assert load_config(TrainConfig, Path(sweep["output"], "best.yaml")).optimizer.learning_rate == 1e-5


def test_a_sweep_is_refused_if_its_checkpoints_do_not_fit(
    sweep: dict[str, Any], driver: mock.MagicMock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)
    with pytest.raises(RunDirError):
        raylm.sweep(sweep)
    driver.run_on_tune.assert_not_called()


def test_a_dry_run_shows_the_trials_and_checks_their_data(sweep: dict[str, Any]) -> None:
    outline = outline_sweep(load_config(SweepConfig, sweep, {"mode": "max"}))
    assert outline == SweepOutline(sweep["output"], "eval/loss", "max", outline.search, 2, [{RATE: 3e-2}, {RATE: 1e-5}])
    walk = outline_sweep(load_config(SweepConfig, {"base": sweep["base"]}, {"learning_rate": 3e-4}))
    assert (walk.trials, walk.first) == (6, [{RATE: 3e-4}, {RATE: 9e-4}, {RATE: 1e-4}])
    assert walk.search.startswith("3 to 6 ")
    with pytest.raises(ConfigError) as caught:
        outline_sweep(load_config(SweepConfig, sweep | {"space": {"data.loss_on": {"choice": ["assistant", "all"]}}}))
    assert caught.value.where == "space"


def test_a_sweep_without_an_output_gets_a_new_folder(
    sweep: dict[str, Any], driver: mock.MagicMock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    del sweep["output"]
    folders = [raylm.sweep(sweep, resume=resume).sweep_dir for resume in ("auto", "auto", None)]
    assert folders == [str(tmp_path / "runs" / name) for name in ("sweep", "sweep", "sweep-2")]
    with pytest.raises(RunDirError) as caught:
        raylm.sweep(sweep, resume="auto")
    assert caught.value.where == "resume=auto"


def test_python_rows_are_stored_but_a_callback_must_be_passed_again(
    sweep: dict[str, Any], driver: mock.MagicMock
) -> None:
    settings = {"training.callbacks": [raylm.Callback()]}
    raylm.sweep(sweep, settings, data=make_texts(range(8)), trials=1)
    with pytest.raises(ConfigError) as caught:
        raylm.sweep(resume=sweep["output"])
    assert caught.value.where == "set.training.callbacks"
    assert raylm.sweep(resume=sweep["output"], overrides=settings, trials=2).best == 1
