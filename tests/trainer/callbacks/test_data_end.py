"""A run whose length is an estimate."""

from pathlib import Path

import pytest

from raylm.data.tokenization.table import TokenTable
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.data import WorkerData
from raylm.trainer.job import WorkerJob
from raylm.trainer.main import train_worker
from tests.data.batching.support import WindowedRun
from tests.support.history import connect
from tests.trainer.support import CPU, Rows, make_config


@pytest.mark.parametrize("estimate", [2, 9])
def test_a_run_ends_with_its_data_and_resumes_in_its_window(
    estimate: int, tiny_model_dir: Path, tmp_path: Path
) -> None:
    windows = [Rows(2, seed=number) for number in range(5)]
    order = WindowedRun([2] * 5, global_batch_size=2).open(estimate=estimate).order
    config = make_config(tiny_model_dir, tmp_path, "checkpoint.interval_steps=4")
    fetched = []

    def fetch(number: int) -> TokenTable:
        fetched.append(number)
        return windows[number].to_table()

    for start_from in (None, tmp_path / "checkpoints/step-00000004"):
        fetched.clear()
        job = WorkerJob(config, RunDir(tmp_path), estimate, (estimate,), start_from)
        train_worker(job, WorkerData(windows[0].to_table(), order, fetch), CPU, connect(job.run_dir), world_size=1)
        lines = read_metrics(tmp_path)
        assert [line["train/tokens"] for line in lines] == [window.lengths.sum() for window in windows]
        assert lines[-1]["train/epoch"] == 1
    assert min(fetched) >= 3
