"""A sweep that is killed and resumed. Run by `make test-slow`."""

import json
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from raylm.runs.attempts import read_attempts
from raylm.runs.metrics import read_metrics
from raylm.tuning.trials import Trial, read_trials
from tests.integration.sweep_support import sweep_process, write_sweep
from tests.support.conversations import PAIRS
from tests.support.processes import command_line, is_running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def sweep_file(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> Callable[..., Path]:
    data = write_dataset(PAIRS)
    evaluation = write_dataset(PAIRS[:6], "e.json")
    return lambda **settings: write_sweep(tmp_path, tiny_model_dir, data, evaluation, **settings)


def _wait(folder: Path, wanted: Callable[[dict[int, Trial]], bool]) -> None:
    wait_until(lambda: wanted(read_trials(folder)), "the sweep has the expected trials", timeout_s=600)


def _resume_then_kill_a_trial_and_interrupt(folder: Path) -> dict[str, Any]:
    """Kills trial 2's own process and presses Ctrl-C during trial 3. Returns the sweep's JSON output."""
    driver = sweep_process("--resume", str(folder), "budget.trials=5", "--json", stderr=None)
    try:
        _wait(folder, lambda trials: 2 in trials and bool(trials[2].reports))
        for process in psutil.Process(driver.pid).children(recursive=True):
            if command_line(process).startswith(("ray::ResourceTrainable", "ray::SweepTrial")):
                process.kill()
        _wait(folder, lambda trials: 3 in trials and bool(trials[3].reports))
        driver.send_signal(signal.SIGINT)
        output, _ = driver.communicate(timeout=300)
    finally:
        driver.kill()
    assert driver.returncode == -signal.SIGINT
    return dict(json.loads(output.splitlines()[-1]))


def _kill_only_the_driver(driver: subprocess.Popen[str]) -> None:
    """Sends SIGKILL, and waits for the driver's Ray to end by itself."""
    children = psutil.Process(driver.pid).children(recursive=True)
    driver.kill()
    driver.wait()
    try:
        wait_until(lambda: not any(map(is_running, children)), "the driver's processes have ended")
    finally:
        for child in filter(is_running, children):
            child.kill()


def test_a_killed_sweep_goes_on_as_one(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """Ended trials do not run again, and others go back to their last checkpoints. The sweep's
    paths are relative, and it is resumed from another folder."""
    space = {"optimizer.learning_rate": {"loguniform": [1e-4, 1e-2]}, "optimizer.max_grad_norm": {"choice": [1.0, 1e9]}}
    file = sweep_file(
        search={"name": "optuna", "startup_trials": 2}, budget={"trials": 2}, max_concurrent_trials=1, space=space
    )
    folder = tmp_path / "sweep"
    tree = yaml.safe_load(file.read_text())
    tree["base"]["data"] |= {"train": "data.json", "eval": "e.json"}
    tree["base"]["training"] |= {"num_epochs": None, "max_steps": 120, "eval_interval_steps": 30}
    file.write_text(yaml.safe_dump(tree))
    driver = sweep_process(file.name, cwd=tmp_path)
    _wait(
        folder,
        lambda trials: (
            any(trial.has_ended for trial in trials.values())
            and any(not trial.has_ended and trial.reports for trial in trials.values())
        ),
    )
    _kill_only_the_driver(driver)
    before = read_trials(folder)
    ended = {number for number, trial in before.items() if trial.has_ended}
    assert ended == {0}
    result = _resume_then_kill_a_trial_and_interrupt(folder)
    assert result["interrupted"]
    assert result["checkpoint"] is not None
    after = read_trials(folder)
    assert after[3].working_dir == str(tmp_path)
    assert [after[number].state for number in range(3)] == ["finished", "finished", "finished"]
    assert len({json.dumps(trial.settings) for trial in after.values()}) == len(after)
    for number, trial in before.items():
        assert after[number].settings == trial.settings
        assert [report.value for report in after[number].reports[: len(trial.reports)]] == [
            report.value for report in trial.reports
        ]
    assert len(read_attempts(folder / "trials/0000")) == 1
    assert all(len(read_attempts(folder / f"trials/000{number}")) > 1 for number in (1, 2))
    for trial in (after[0], after[1], after[2]):
        assert [report.step for report in trial.reports] == [30, 60, 90, 120]
        steps = [
            line["step"] for line in read_metrics(folder / "trials" / f"{trial.number:04d}") if "train/loss" in line
        ]
        assert steps == list(range(1, 121))


@pytest.mark.gpu
def test_trials_on_a_gpu_free_their_memory(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    file = sweep_file(budget={"trials": 4}, max_concurrent_trials=1, resources={"gpus_per_worker": 1})
    _, errors = sweep_process(str(file)).communicate(timeout=600)
    trials = read_trials(tmp_path / "sweep").values()
    assert [trial.state for trial in trials] == ["finished"] * 4, errors
    memory = [trial.last.metrics["memory/device_allocated_gib"] for trial in trials]
    assert memory[-1] <= memory[1]
