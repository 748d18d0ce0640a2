"""`raylm.sweep` on Ray Tune, with real trials."""

import errno
import json
import logging
import math
import os
import signal
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from ray.tune.schedulers import FIFOScheduler

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, ConfigError, RunDirError
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.events import read_events
from raylm.runs.metrics import read_latest_metrics
from raylm.runs.run_dir import RunDir
from raylm.tuning.trials import locate_trial, read_trials
from tests.support.conversations import PAIRS
from tests.support.in_process import train
from tests.support.rank_notes import NOTE_PROCESS, read_process
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until
from tests.tuning.support import RATE, read_losses

pytestmark = [pytest.mark.usefixtures("ray_cluster"), pytest.mark.timeout(900)]

ROWS = [{"prompt": question, "response": answer} for question, answer in PAIRS[6:]]


def list_first_steps(folder: Path) -> list[list[int]]:
    """Returns the steps from which each trial has started."""
    return [[attempt.first_step for attempt in read_attempts(run)] for run in sorted(folder.glob("trials/*"))]


def check_same_losses(sweep: dict[str, Any], number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Compares a trial with a separate run of its settings."""
    monkeypatch.setattr("raylm.training.launch.in_process.count_cores", lambda: 1)  # a trial has one thread
    folder = Path(sweep["output"])
    run_dir = folder.parent / f"separate-{number}"
    train(sweep["base"], {**read_trials(folder)[number].settings, "run.output": run_dir, "export.enabled": False})
    assert read_losses(locate_trial(folder, number)) == read_losses(run_dir)


def wait_until_free(ray: ModuleType) -> None:
    def is_free() -> bool:
        groups = ray.util.placement_group_table().values()
        return all(group["state"] == "REMOVED" for group in groups) and ray.available_resources().get("CPU") == 6

    wait_until(is_free, "no placement group and no CPU is in use")


def test_a_sweep_with_a_failing_and_a_lagging_trial_keeps_the_best_model(
    sweep: dict[str, Any], ray_cluster: ModuleType
) -> None:
    """Trial 1 reports the best loss of all, and then fails. Trial 2 is added later, and ASHA still knows trial 0."""

    class FailLate(raylm.Callback):
        def after_step(self, run: raylm.Run, result: raylm.StepResult) -> None:
            if run.config.optimizer.learning_rate == 3e-2 and run.step == 3:
                raise ValueError("too good")

    sweep["space"] = {RATE: {"choice": [1e-3, 3e-2, 1e-5]}}
    sweep["scheduler"] = {"name": "asha", "reduction_factor": 2, "grace_percent": 50}
    sweep["base"]["run.seed"] = 5  # a scheduler shuffles the grid, and this seed keeps its order
    settings = {"training.callbacks": [FailLate()], "metrics.report_to": ["tensorboard"]}
    folder = Path(sweep["output"])
    result = raylm.sweep(sweep, settings, trials=2, resume="auto")
    trials = read_trials(folder)
    assert trials[1].last.value < trials[0].last.value == result.value
    assert (trials[1].state, trials[1].reason) == ("failed", "ValueError: too good")
    grid = result.result_grid
    best = grid.get_best_result("eval/loss", "min", scope="all")
    assert best.config == result.settings == {RATE: 1e-3}
    assert grid.get_dataframe()["eval/loss"].tolist() == [trial.last.value for trial in trials.values()]
    assert grid.num_errors == 1
    assert Path(grid[1].path, "error.txt").read_text().count("Failure #") == 1

    with pytest.raises(RunDirError, match=r"contains another sweep.*resume=auto"):
        raylm.sweep(sweep)
    result = raylm.sweep(sweep, settings, trials=3, resume="auto")
    assert result.trials_dataframe["state"].tolist() == ["finished", "stopped", "failed"]
    assert list_first_steps(folder) == [[0], [0], [0]]
    assert read_latest_metrics(locate_trial(folder, 2))["step"] == 2
    assert not list(folder.glob("trials/0002/checkpoints/step-*"))
    assert read_meta(Path(result.checkpoint or "")).eval_loss == result.value
    assert (folder / "best/export/model.safetensors").is_file()
    assert load_config(TrainConfig, folder / "best.yaml").optimizer.learning_rate == 1e-3
    for run_dir in folder.glob("trials/*"):
        assert "tokenizing" not in [event["phase"] for event in read_events(run_dir)]
        assert json.loads((run_dir / "tracking/tensorboard.json").read_text())["sent"]["eval/loss"] >= 2
    wait_until_free(ray_cluster)


@pytest.mark.slow
def test_a_sweep_without_a_space_finds_the_learning_rate(
    sweep: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    """The first two rates diverge, and the walk goes down from there."""

    class Diverge(raylm.Callback):
        def before_step(self, run: raylm.Run) -> None:
            if run.step and run.config.optimizer.learning_rate > 0.01:
                next(run.model.parameters()).data.fill_(math.nan)

    del sweep["base"]["data.eval"]
    settings = {"learning_rate": 0.018, "max_concurrent_trials": 1, "callbacks": [Diverge()]}
    result = raylm.sweep(base=sweep["base"], output=sweep["output"], **settings)
    trials = read_trials(Path(result)).values()
    outcomes = [(trial.settings[RATE], trial.has_diverged) for trial in trials]
    assert outcomes == [(0.018, True), (0.054, True), (0.006, False), (0.002, False)]
    assert result.trials_dataframe[RATE].tolist()[:2] == [0.006, 0.002]
    assert (result.metric, result.settings) == ("eval/loss", {RATE: 0.006})
    assert Path(result.export_dir, "model.safetensors").is_file()
    assert RunDir(locate_trial(Path(result), 3)).read_saved_step() is None
    assert [record.levelname for record in caplog.records if record.name == "raylm.tuning.datasets"] == ["WARNING"]


@pytest.mark.slow
def test_a_full_disk_stops_a_sweep_and_the_same_call_finds_the_winner(sweep: dict[str, Any], tmp_path: Path) -> None:
    full = tmp_path / "full"

    class FillDisk(raylm.Callback):
        def start(self, run: raylm.Run) -> None:
            from raylm.runs.checkpoints.writer import CheckpointWriter

            def fail(*arguments: object) -> None:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

            if full.exists() and run.config.optimizer.learning_rate == 3e-2:
                CheckpointWriter._write_shard = fail  # Tune doesn't reuse the process of a trial that has raised

    sweep["space"] = {RATE: {"choice": [1e-5, 3e-2]}}
    settings = {"training.callbacks": [FillDisk()], "export_best": False}
    full.touch()
    with pytest.raises(RunDirError, match=r"trial 1 is unfinished: .*No space left"):
        raylm.sweep(sweep, settings, resume="auto")
    assert [trial.state for trial in read_trials(tmp_path / "sweep").values()] == ["finished", "unfinished"]
    full.unlink()
    result = raylm.sweep(sweep, settings, resume="auto")
    assert (result.states, result.best) == ({"finished": 2}, 1)
    assert read_meta(Path(result.checkpoint or "")).eval_loss == result.value


@pytest.mark.slow
def test_twenty_trials_share_one_process_and_equal_separate_runs(
    sweep: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model has 13 MB, and four times as much with gradients and optimizer state."""
    model = build_tiny_model(tmp_path / "model", hidden_size=256, intermediate_size=2048, attention_dropout=0.1)
    sweep["base"] |= {"model.path": str(model), "training.max_steps": 2, "training.global_batch_size": 1}
    sweep["space"] = {
        "optimizer.name": {"choice": ["adamw", "sophia", "lion", "sgd", "adam"]},
        "training.method": {"choice": ["full", "lora", "lisa", "qlora"]},
        "lisa.num_active_layers": {"choice": [1], "when": {"training.method": "lisa"}},
    }
    assert raylm.sweep(sweep, {"export_best": False, "training.callbacks": [NOTE_PROCESS]}).states == {"finished": 20}
    runs = sorted(tmp_path.glob("sweep/trials/*"))
    assert len({read_process(run, 0)["pid"] for run in runs}) == 1
    memory = [read_latest_metrics(run)["memory/host_gib"] for run in runs]
    assert memory[-1] - memory[7] < 0.05, memory
    for number in (4, 16, 17, 18, 19):
        check_same_losses(sweep, number, monkeypatch)


@pytest.mark.slow
def test_killed_trials_resume_up_to_the_limit_and_leave_the_next_ones_exact(
    sweep: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trial 0 diverges, trial 1 is killed twice, and trial 2 once."""

    class StopRepeats(FIFOScheduler):
        def __init__(self) -> None:
            super().__init__()
            self.seen: list[object] = []

        def on_trial_result(self, tune_controller: object, trial: object, result: dict[str, object]) -> str:
            self.seen.append((result["trial_id"], result["step"]))
            return self.STOP if self.seen[-1] in self.seen[:-1] else self.CONTINUE

    class Die(raylm.Callback):
        def after_step(self, run: raylm.Run, result: raylm.StepResult) -> None:
            num_kills = {2e-3: 2, 1e-3: 1}.get(run.config.optimizer.learning_rate, 0)
            if run.step == 3 and run.job.attempt_number < num_kills:
                os.kill(os.getpid(), signal.SIGKILL)

    sweep["space"] = {RATE: {"choice": [1e30, 2e-3, 1e-3, 1e-4]}}
    sweep["base"]["run.seed"] = 9  # keeps this order
    settings = {"training.callbacks": [Die()], "cluster.max_failures": 1, "scheduler": StopRepeats()}
    settings["checkpoint.asynchronous"] = False  # a checkpoint that only the second attempt completes earns a third
    folder = Path(sweep["output"])
    result = raylm.sweep(sweep, settings)
    assert [trial.state for trial in read_trials(folder).values()] == ["failed", "failed", "finished", "finished"]
    assert "host memory" in read_trials(folder)[1].reason
    assert [len(steps) for steps in list_first_steps(folder)] == [1, 2, 2, 1]
    table = result.result_grid[2].metrics_dataframe
    assert table is not None
    assert table["step"].tolist() == [2, 4]
    assert raylm.sweep(resume=folder, overrides=settings, retry_failed=True).best == 1
    for number in (1, 2, 3):
        check_same_losses(sweep, number, monkeypatch)


@pytest.mark.slow
def test_a_scheduler_can_pause_trials_and_cannot_undo_finished_ones(
    sweep: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decision = tmp_path / "decision"

    class FromFile(FIFOScheduler):
        def on_trial_result(self, tune_controller: object, trial: object, result: dict[str, object]) -> str:
            return decision.read_text()

    settings = {"scheduler": FromFile(), "export_best": False}
    decision.write_text(FromFile.PAUSE)
    assert raylm.sweep(sweep, settings).states == {"finished": 2}
    assert list_first_steps(tmp_path / "sweep") == [[0, 2], [0, 2]]
    decision.write_text(FromFile.STOP)
    result = raylm.sweep(resume=sweep["output"], overrides=settings)
    assert (result.states, result.step) == ({"finished": 2}, 4)
    assert result.result_grid.get_dataframe()["eval/loss"].tolist() == pytest.approx(result.trials_dataframe["value"])
    check_same_losses(sweep, 0, monkeypatch)


@pytest.mark.slow
def test_a_token_budget_stops_a_two_worker_trial_and_a_larger_one_continues_it(
    sweep: dict[str, Any], ray_cluster: ModuleType
) -> None:
    sweep["space"] = {"cluster.num_workers": {"choice": [2, 1]}}
    sweep["base"] |= {"training.max_steps": 8}
    folder = Path(sweep["output"])
    assert raylm.sweep(sweep, {"budget.tokens": 1, "export_best": False}).states == {"unfinished": 1}
    wait_until_free(ray_cluster)
    assert raylm.sweep(resume=folder, overrides={"budget.tokens": 10**6}).states == {"finished": 2}
    assert list_first_steps(folder)[0][1] >= 2
    two, one = ([report.value for report in trial.reports] for trial in read_trials(folder).values())
    assert two == pytest.approx(one, rel=1e-3)
    assert len({trial.last.optimizer_bytes for trial in read_trials(folder).values()}) == 1


def test_trials_that_do_not_fit_into_the_cluster_are_rejected_at_once(sweep: dict[str, Any]) -> None:
    with pytest.raises(ClusterError, match="1 worker needs 1 GPU, but the cluster has 0"):
        raylm.sweep(sweep, {"resources.gpus_per_worker": 1})
    with pytest.raises(ClusterError, match="can only run 5 trials at a time, not 9"):
        raylm.sweep(sweep, {"max_concurrent_trials": 9})
    assert not read_trials(Path(sweep["output"]))


@pytest.mark.slow
def test_a_trial_that_holds_the_last_cpu_tokenizes_a_ray_dataset(
    sweep: dict[str, Any], ray_cluster: ModuleType
) -> None:
    """The driver only prepares the ends of the range, so the trial has to tokenize for itself."""
    sweep["base"] |= {"data.train": ray_cluster.data.from_items(ROWS, override_num_blocks=1), "data.cache": False}
    sweep |= {"space": {"data.train_ratio": {"uniform": [0.5, 1]}}, "search": "random"}
    others = ray_cluster.util.placement_group([{"CPU": 5}])
    try:
        assert others.wait(60)
        assert raylm.sweep(sweep, {"budget.trials": 1, "export_best": False}).states == {"finished": 1}
    finally:
        ray_cluster.util.remove_placement_group(others)
    wait_until_free(ray_cluster)


def test_a_sweep_gives_up_if_the_cluster_stays_busy(
    sweep: dict[str, Any], ray_cluster: ModuleType, caplog: pytest.LogCaptureFixture
) -> None:
    """Saving and tokenizing a small Ray Dataset doesn't wait for a CPU."""
    caplog.set_level(logging.INFO, "raylm")
    sweep["base"] |= {"data.train": ray_cluster.data.from_items(ROWS, override_num_blocks=1), "data.cache": False}
    others = ray_cluster.util.placement_group([{"CPU": 6}])
    try:
        assert others.wait(60)
        with pytest.raises(ClusterError, match="1 trial"):
            raylm.sweep(sweep, {"cluster.start_timeout_s": 1})
    finally:
        ray_cluster.util.remove_placement_group(others)
    assert "all tokenized by Ray Data" in caplog.text
    wait_until_free(ray_cluster)
    with pytest.raises(ConfigError, match=r"space\.optimizer\.learning_rate.* is now \[1\.0\]"):
        raylm.sweep(resume=sweep["output"], overrides={f"space.{RATE}": {"choice": [1.0]}})
