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

from raylm.runs.metrics import read_metrics
from raylm.tuning.journal import JOURNAL_FILE, SweepState, read_journal
from tests.conftest import PAIRS, command_line, is_running
from tests.integration.sweep_support import sweep_process, write_sweep
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def sweep_file(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> Callable[..., Path]:
    data = write_dataset(PAIRS)
    evaluation = write_dataset(PAIRS[:6], "e.json")
    return lambda **settings: write_sweep(tmp_path, tiny_model_dir, data, evaluation, **settings)


def _wait(folder: Path, wanted: Callable[[SweepState], bool]) -> None:
    wait_until(lambda: wanted(read_journal(folder)), "the journal has the expected trials", timeout_s=600)


def _lines(folder: Path, event: str) -> list[dict[str, Any]]:
    lines = [json.loads(line) for line in (folder / JOURNAL_FILE).read_text().splitlines()]
    return [line for line in lines if line["event"] == event]


def _resume_then_kill_a_trial_and_interrupt(folder: Path) -> dict[str, Any]:
    """Kills trial 2's own process and presses Ctrl-C during trial 3. Returns the sweep's JSON output."""
    driver = sweep_process("--resume", str(folder), "budget.trials=5", "--json", stderr=None)
    try:
        _wait(folder, lambda state: 2 in state.trials and bool(state.trials[2].reports))
        for process in psutil.Process(driver.pid).children(recursive=True):
            if command_line(process).startswith("ray::ResourceTrainable"):  # Tune's name for a trial
                process.kill()
        # On a small machine, the next trial can start only if the lost one has released its resources.
        _wait(folder, lambda state: 3 in state.trials and bool(state.trials[3].reports))
        driver.send_signal(signal.SIGINT)
        output, _ = driver.communicate(timeout=300)
    finally:
        driver.kill()
    assert driver.returncode == 0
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
    """Ended trials do not run again, and others continue from their checkpoints. The sweep's
    paths are relative, and it is resumed from another folder."""
    space = {"optimizer.learning_rate": {"loguniform": [1e-4, 1e-2]}, "optimizer.max_grad_norm": {"choice": [1.0, 1e9]}}
    file = sweep_file(
        search={"name": "optuna", "startup_trials": 2}, budget={"trials": 2}, max_concurrent_trials=1, space=space
    )
    folder = tmp_path / "sweep"
    tree = yaml.safe_load(file.read_text())
    tree["base"]["data"] |= {"train": "data.json", "eval": "e.json"}
    file.write_text(yaml.safe_dump(tree))
    driver = sweep_process(file.name, cwd=tmp_path)
    _wait(
        folder,
        lambda state: (
            any(trial.has_ended for trial in state.trials.values())
            and any(not trial.has_ended and trial.reports for trial in state.trials.values())
        ),
    )
    _kill_only_the_driver(driver)
    before = read_journal(folder)
    ended = {number for number, trial in before.trials.items() if trial.has_ended}
    assert ended == {0}
    result = _resume_then_kill_a_trial_and_interrupt(folder)
    assert result["interrupted"]
    assert result["checkpoint"] is not None
    after = read_journal(folder)
    assert after.folder == str(tmp_path)
    assert [after.trials[number].state for number in range(3)] == ["finished", "finished", "failed"]
    assert len({json.dumps(trial.settings) for trial in after.trials.values()}) == len(after.trials)
    for number, trial in before.trials.items():
        assert after.trials[number].settings == trial.settings
        assert after.trials[number].reports[: len(trial.reports)] == trial.reports
    starts = [line["number"] for line in _lines(folder, "start")]
    assert all(starts.count(number) == 1 for number in ended)
    for trial in (after.trials[0], after.trials[1]):
        assert [report.step for report in trial.reports] == [3, 6, 9, 12]
        steps = [
            line["step"] for line in read_metrics(folder / "trials" / f"{trial.number:04d}") if "train/loss" in line
        ]
        assert steps == list(range(1, 13))
