"""Checkpoints that depend on timing, which must never decide which one is the best."""

import itertools
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.config.train import TrainConfig
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.control import STOP_FILE
from raylm.trainer.callbacks.heartbeat import Heartbeat
from raylm.training.callbacks import Callback, Run
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, make_config, run_in_process

SETTINGS = (
    *("training.max_steps=6", "training.global_batch_size=2", "checkpoint.keep_last=9"),
    *("checkpoint.metric=train/loss", "checkpoint.asynchronous=false"),
)


def set_clock(patch: pytest.MonkeyPatch, *, step_s: float, write_s: float = 0, requested_step: int = 0) -> None:
    """Makes steps and writes take a fixed time. A callback requests a checkpoint after `requested_step`."""
    durations: list[float] = []

    def take_step(callback: Callback, run: Run) -> None:
        durations.append(step_s)
        if run.step + 1 == requested_step:
            run.save()

    clock = SimpleNamespace(monotonic=lambda: sum(durations), sleep=time.sleep)
    patch.setattr("raylm.trainer.callbacks.checkpoints.time", clock)
    patch.setattr("raylm.runs.checkpoints.writer.prune_checkpoints", lambda *_, **__: durations.append(write_s))
    patch.setattr(Heartbeat, "before_step", take_step)


def list_saved(run: Path) -> dict[int, bool]:
    """Returns the steps with a checkpoint, and whether it can be the best one."""
    return {meta.step: meta.score is not None for meta in map(read_meta, list_checkpoints(run / "checkpoints"))}


@pytest.mark.parametrize(
    ("settings", "write_s", "is_trial", "expected"),
    [
        ([], 30, False, {2: False, 4: False, 6: True}),
        ([], 45, False, {2: False, 5: False, 6: True}),
        (["checkpoint.interval_steps=3"], 999, False, {3: True, 6: True}),
        ([], 0, True, {2: False, 4: False, 6: True}),
        (["checkpoint.interval_minutes=1e-9", "training.max_steps=2"], 0, False, {1: False, 2: True}),
        (["training.max_time_s=0.001"], 0, False, {1: False}),
    ],
)
def test_a_run_saves_every_10_minutes_unless_writing_is_slow(
    settings: list[str],
    write_s: float,
    is_trial: bool,
    expected: dict[int, bool],
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_clock(monkeypatch, step_s=300, write_s=write_s)
    run_in_process(make_config(tiny_model_dir, tmp_path, *SETTINGS, *settings), Rows(), is_trial=is_trial)
    assert list_saved(tmp_path) == expected


@pytest.mark.parametrize("settings", [[], ["checkpoint.interval_minutes=10"]])
def test_a_slow_background_write_only_puts_off_the_save_that_would_overlap_it(
    settings: list[str], tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every step takes 10 minutes, and writing the first checkpoint takes until step 4."""
    set_clock(monkeypatch, step_s=600)
    take_step = Heartbeat.before_step
    complete = CheckpointWriter._complete
    may_complete = threading.Event()

    def complete_late(*arguments: Any) -> None:
        may_complete.wait(10)
        complete(*arguments)

    def finish_writing(callback: Heartbeat, run: Run) -> None:
        take_step(callback, run)
        if run.step >= 3:
            may_complete.set()
            for thread in threading.enumerate():
                if thread.name.endswith("(_write)"):
                    thread.join()

    monkeypatch.setattr(CheckpointWriter, "_complete", complete_late)
    monkeypatch.setattr(Heartbeat, "before_step", finish_writing)
    monkeypatch.setattr("raylm.trainer.loop.time", SimpleNamespace(perf_counter=itertools.count(step=600).__next__))
    run_in_process(make_config(tiny_model_dir, tmp_path, *SETTINGS, "checkpoint.asynchronous=true", *settings), Rows())
    assert list(list_saved(tmp_path)) == [1, 4, 5, 6]


def test_all_ranks_follow_the_first_clock(tiny_model_dir: Path, tmp_path: Path, pool: Ranks) -> None:
    """Rank 1's request keeps its score, although rank 0 would have saved that step by time."""
    config = make_config(tiny_model_dir, tmp_path, *SETTINGS, "training.strategy=ddp", "cluster.num_workers=2")
    pool.run(2, _train_with_own_clock, config)
    assert list_saved(tmp_path) == {2: False, 4: True, 6: True}


def _train_with_own_clock(rank: int, world_size: int, config: TrainConfig) -> None:
    with pytest.MonkeyPatch.context() as patch:
        set_clock(patch, step_s=900 if rank else 300, requested_step=4 * rank)
        train_rank(rank, world_size, config, Rows())


@pytest.mark.parametrize("is_preempted", [True, False], ids=["preempted", "stopped"])
@pytest.mark.parametrize(
    ("setting", "is_scored"),
    [("export.which=best", True), ("checkpoint.interval_steps=1", True), ("checkpoint.metric=train/loss", False)],
)
def test_an_interruption_neither_adds_nor_removes_a_candidate(
    setting: str, is_scored: bool, is_preempted: bool, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = ("data.eval=unused.json", "training.eval_interval_steps=1", "training.max_steps=2", setting)
    if not is_preempted:
        (tmp_path / STOP_FILE).touch()
    config = make_config(tiny_model_dir, tmp_path, *settings)
    run_in_process(config, Rows(), evaluation=lambda: [Rows().batch([0])], is_node_preempted=lambda: is_preempted)
    assert list_saved(tmp_path)[1] == is_scored
