"""A step whose data are late, or cannot be used."""

from pathlib import Path

import pytest

from raylm.config.train import TrainConfig
from raylm.errors import DataError, LateDataError
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.events import Phase, read_events
from raylm.runs.run_dir import RunDir
from raylm.trainer import data as worker_data
from raylm.trainer.job import WorkerJob
from raylm.trainer.main import train_worker
from tests.support.history import connect
from tests.support.ranks import Ranks
from tests.support.waiting import wait_until
from tests.support.worker_data import GivenData
from tests.trainer.support import CPU, Rows, make_config, make_plan

ROWS = Rows()


def make_job(config: TrainConfig) -> WorkerJob:
    plan = make_plan(config, ROWS)
    run = RunDir(Path(config.run.output))
    run.path.mkdir(exist_ok=True)
    return WorkerJob(config, run, plan.num_steps, plan.steps_per_epoch, None)


def train_until_bad_data(rank: int, world_size: int, config: TrainConfig, bad_step: int) -> str:
    """Returns the error of a rank. Only the last rank has data that cannot be used."""

    def on_read(step: int) -> None:
        if rank == world_size - 1 and step == bad_step:
            raise DataError("a.png", "cannot be read.", "Restore it.")

    data = GivenData(ROWS.to_table(), make_plan(config, ROWS), on_read=on_read)
    job = make_job(config)
    with pytest.raises(LateDataError) as caught:
        train_worker(job, data, CPU, connect(job.run_dir, rank), world_size=world_size)
    return str(caught.value)


@pytest.mark.parametrize("bad_step", [0, 2])
def test_bad_data_of_one_rank_stop_all_ranks_with_a_checkpoint(
    pool: Ranks, tiny_model_dir: Path, tmp_path: Path, bad_step: int
) -> None:
    config = make_config(tiny_model_dir, tmp_path, "cluster.num_workers=2", "training.strategy=ddp")
    errors = pool.run(2, train_until_bad_data, config, bad_step)
    advice = " Step 2 has a checkpoint: continue with resume=auto." if bad_step else ""
    assert errors == [f"a.png: cannot be read. Restore it.{advice}"] * 2
    saved = [read_meta(path).step for path in list_checkpoints(tmp_path / "checkpoints")]
    assert saved == ([bad_step] if bad_step else [])


def test_the_progress_line_shows_a_wait_for_data_until_it_ends(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_config(tiny_model_dir, tmp_path, "training.max_steps=3")
    monkeypatch.setattr(worker_data, "_SHORT_WAIT_S", 600)

    def on_read(step: int) -> None:
        if step == 1:
            wait_until(lambda: read_events(tmp_path)[-1]["phase"] == Phase.WAITING_FOR_DATA, "the wait is shown")
        monkeypatch.setattr(worker_data, "_SHORT_WAIT_S", 0.01 if step == 0 else 600)  # for the next step

    data = GivenData(ROWS.to_table(), make_plan(config, ROWS), on_read=on_read)
    job = make_job(config)
    train_worker(job, data, CPU, connect(job.run_dir), world_size=1)
    phases = [(event["phase"], event["step"]) for event in read_events(tmp_path) if "step" in event]
    assert phases == [("training", 0), (Phase.WAITING_FOR_DATA, 1), ("training", 1), ("saving", 3)]


def test_bad_data_stop_a_single_worker_with_a_checkpoint(tiny_model_dir: Path, tmp_path: Path) -> None:
    train_until_bad_data(0, 1, make_config(tiny_model_dir, tmp_path), 1)
    assert [read_meta(path).step for path in list_checkpoints(tmp_path / "checkpoints")] == [1]


def test_a_job_that_still_says_auto_does_not_start(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "training.micro_batch_tokens=auto")
    data = GivenData(ROWS.to_table(), make_plan(config, ROWS))
    with pytest.raises(AssertionError, match="auto"):
        train_worker(make_job(config), data, CPU, connect(RunDir(tmp_path)), world_size=1)
