"""Sweeps that are killed, stop or copy trials, or lose processes. Run by `make test-slow`."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml
from ray import tune
from ray.tune.schedulers import ASHAScheduler
from ray.tune.search import ConcurrencyLimiter
from ray.tune.search.optuna import OptunaSearch

import raylm
from raylm.errors import ConfigError
from raylm.runs.metrics import read_events, read_metrics
from raylm.tuning.journal import JOURNAL_FILE, SweepState, read_journal
from tests.conftest import PAIRS, command_line
from tests.integration.sweep_support import finished, sweep_process, write_sweep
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


def test_a_killed_sweep_goes_on_as_one(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """The sweep has the requested number of trials. Ended trials do not run again, and others continue from
    their checkpoints. Its paths are relative, and it is resumed from another folder."""
    space = {"optimizer.learning_rate": {"loguniform": [1e-4, 1e-2]}, "optimizer.max_grad_norm": {"choice": [1.0, 1e9]}}
    file = sweep_file(search={"name": "optuna", "startup_trials": 2}, budget={"trials": 3}, space=space)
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
    driver.send_signal(signal.SIGKILL)
    driver.wait()
    before = read_journal(folder)
    ended = {number for number, trial in before.trials.items() if trial.has_ended}
    assert 1 <= len(ended) < 3
    result = finished("--resume", str(folder))
    assert result["states"] == {"finished": 3}
    after = read_journal(folder)
    assert after.folder == str(tmp_path)
    assert sorted(after.trials) == [0, 1, 2]
    assert len({json.dumps(trial.settings) for trial in after.trials.values()}) == 3
    for number, trial in before.trials.items():
        assert after.trials[number].settings == trial.settings
        assert after.trials[number].reports[: len(trial.reports)] == trial.reports
    starts = [line["number"] for line in _lines(folder, "start")]
    assert all(starts.count(number) == 1 for number in ended)
    for trial in after.trials.values():
        assert [report.step for report in trial.reports] == [3, 6, 9, 12]
        steps = [
            line["step"] for line in read_metrics(folder / "trials" / f"{trial.number:04d}") if "train/loss" in line
        ]
        assert steps == list(range(1, 13))


def test_asha_stops_what_lags_behind_and_frees_its_processes(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """The workers of stopped trials have ended before the next trials run."""
    file = sweep_file(
        search="grid",
        seed=5,  # the best comes first
        space={"optimizer.learning_rate": {"choice": [1e-2, 1e-7, 2e-7, 3e-7]}},
        scheduler={"name": "asha", "reduction_factor": 2, "grace_percent": 25},
    )
    driver = sweep_process(str(file), "--json", stderr=subprocess.DEVNULL)
    seen = set[psutil.Process]()
    most = 0
    while driver.poll() is None:
        children = psutil.Process(driver.pid).children(recursive=True)
        seen |= set(children)
        most = max(most, sum("RayTrainWorker" in command_line(child) for child in children))
        time.sleep(0.5)
    assert driver.stdout is not None
    result = json.loads(driver.stdout.read().splitlines()[-1])
    state = read_journal(tmp_path / "sweep")
    assert result["best"] == 0
    assert 1 <= most <= 3  # two at a time, and one on its way out
    assert state.trials[0].state == "finished"
    stopped = [trial for trial in state.trials.values() if trial.state == "stopped"]
    assert len(stopped) >= 2
    for trial in stopped:
        last = trial.last
        assert last is not None
        assert last.step < 12
        taken = [line["step"] for line in read_metrics(tmp_path / "sweep" / "trials" / f"{trial.number:04d}")]
        assert max(taken) <= last.step + 1  # held there until the decision, which costs one step
    _, alive = psutil.wait_procs(list(seen), timeout=180)
    assert not alive


@pytest.mark.usefixtures("ray_cluster")
def test_a_sweep_with_objects_of_ray_tune_is_resumed_with_them(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """The last trial gets the searcher's third point, and is stopped because of the trials of the first attempt."""

    class PausingScheduler(ASHAScheduler):
        def on_trial_result(self, tune_controller: Any, trial: Any, result: dict[str, Any]) -> str:
            if trial.config["optimizer.learning_rate"] == 3e-6:
                return self.PAUSE
            return super().on_trial_result(tune_controller, trial, result)

    points = [{"optimizer.learning_rate": rate} for rate in (1e-2, 1e-6, 2e-6, 3e-6)]
    objects = {
        "search": ConcurrencyLimiter(OptunaSearch(points_to_evaluate=points), max_concurrent=1),
        "scheduler": PausingScheduler(time_attr="step", grace_period=3, reduction_factor=4),
    }
    space = {"optimizer": {"learning_rate": tune.loguniform(1e-7, 1e-1)}}
    folder = tmp_path / "sweep"
    result = raylm.sweep(sweep_file(budget={"trials": 2}), {"space": space, "training.max_steps": 6, **objects})
    assert result.states == {"finished": 1, "stopped": 1}
    assert [event.number for event in read_journal(folder).events] == [0] * 5 + [1] * 4  # one at a time
    with pytest.raises(ConfigError, match="scheduler: PausingScheduler pauses trials"):
        raylm.sweep(resume=folder, overrides={"budget.trials": 5, **objects})
    trials = list(read_journal(folder).trials.values())
    assert [trial.settings for trial in trials] == points
    assert [trial.state for trial in trials] == ["finished", "stopped", "stopped", "unfinished"]
    assert [[report.step for report in trial.reports] for trial in trials[:3]] == [[3, 6], [3], [3]]
    assert list(folder.rglob("tuner.pkl"))
    files = [path for path in folder.rglob("*") if path.is_file()]
    for name in (b"OptunaSearch", b"PausingScheduler"):
        assert [path.name for path in files if name in path.read_bytes()] == ["sweep.yaml"]


def test_ctrl_c_ends_a_sweep_that_can_go_on(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    folder = tmp_path / "sweep"
    driver = sweep_process(str(sweep_file(budget={"trials": 3})), "--json", start_new_session=True)
    _wait(folder, lambda state: any(trial.reports for trial in state.trials.values()))
    children = psutil.Process(driver.pid).children(recursive=True)
    driver.send_signal(signal.SIGINT)
    out, _ = driver.communicate(timeout=300)
    assert driver.returncode == 0
    result = json.loads(out.splitlines()[-1])
    assert result["interrupted"]
    assert result["checkpoint"] is not None
    assert Path(result["results"]).is_file()
    _, alive = psutil.wait_procs(children, timeout=180)
    assert not alive
    assert not all(trial.has_ended for trial in read_journal(folder).trials.values())


@pytest.mark.usefixtures("ray_cluster")
def test_a_lost_worker_costs_its_trial_and_no_other(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """A trial whose workers die fails with a reason. `--retry-failed` continues it from its checkpoint."""
    import threading

    base = {"cluster.max_failures": 0}
    file = sweep_file(budget={"trials": 2}, set=base, search="random")
    folder = tmp_path / "sweep"
    killed: list[int] = []

    def kill() -> None:
        _wait(folder, lambda state: bool(state.trials) and bool(state.trials[0].reports))
        mark = json.loads((folder / "trials" / "0000" / "ranks" / "00000.json").read_text())
        os.kill(mark["pid"], signal.SIGKILL)
        killed.append(mark["pid"])

    killer = threading.Thread(target=kill)
    killer.start()
    result = raylm.sweep(file)
    killer.join()
    assert killed
    assert result.states == {"failed": 1, "finished": 1}
    assert "workers were lost" in read_journal(folder).trials[0].reason
    assert raylm.sweep(resume=folder).states == {"failed": 1, "finished": 1}
    again = raylm.sweep(resume=folder, retry_failed=True)
    assert again.states == {"finished": 2}
    assert [report.step for report in read_journal(folder).trials[0].reports] == [3, 6, 9, 12]


@pytest.mark.usefixtures("ray_cluster")
def test_a_trial_that_ends_early_says_why_and_its_best_counts(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    each = {"checkpoint.interval_steps": 1, "training.eval_interval_steps": None, "training.max_time_s": 0.01}
    result = raylm.sweep(sweep_file(budget={"trials": 1}, metric="train/loss", set=each))
    trial = read_journal(tmp_path / "sweep").trials[0]
    assert (trial.state, trial.reason) == ("finished", "training.max_time_s is over")
    assert trial.last is not None
    assert trial.last.step < trial.last.num_steps
    assert result.best == 0
    assert result.checkpoint is not None
    assert trial.reason in Path(result.results).read_text()
    assert read_events(tmp_path / "sweep" / "trials" / "0000")[-1]["phase"] == "stopped"


def test_a_lost_trial_gives_back_what_it_held(sweep_file: Callable[..., Path], tmp_path: Path) -> None:
    """Kills the process of a trial, not one of its workers. The sweep's Ray has resources for only one trial."""
    file = sweep_file(budget={"trials": 2}, max_concurrent_trials=1, search="random", resources={"cpus_per_worker": 1})
    folder = tmp_path / "sweep"
    driver = sweep_process(str(file), "--json")
    try:
        _wait(folder, lambda state: bool(state.trials) and bool(state.trials[0].reports))
        own = psutil.Process(driver.pid).children(recursive=True)
        titles = {command_line(process): process for process in own}
        trials = [title for title in titles if title.startswith("ray::ResourceTrainable")]  # Tune's name for it
        assert len(trials) == 1, sorted(titles)
        titles[trials[0]].kill()
        output, errors = driver.communicate(timeout=300)
        assert driver.returncode == 0, errors[-3000:]
        assert json.loads(output.splitlines()[-1])["states"] == {"failed": 1, "finished": 1}
    finally:
        driver.kill()
