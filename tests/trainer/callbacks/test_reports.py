"""When a run reports. tests/e2e/test_jobs.py checks that Ray Train gets the reports."""

from pathlib import Path

import pytest

from tests.trainer.support import Rows, make_config, run_in_process


def test_reports_are_steps_apart_and_a_checkpoint_has_the_metrics_of_its_step(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.trainer.callbacks.reports.INTERVAL_S", 0.0)
    settings = ["training.max_steps=7", "training.global_batch_size=1", "checkpoint.interval_steps=4"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "checkpoint.asynchronous=false")
    reports = []

    def report(metrics: dict[str, float], checkpoint: Path | None) -> None:
        reports.append((metrics["step"], metrics["train/loss"], checkpoint and checkpoint.name))

    losses = {line["step"]: line["train/loss"] for line in run_in_process(config, Rows(), report=report)}
    assert reports == [(1, losses[1], None), (4, losses[4], "step-00000004"), (7, losses[7], "step-00000007")]
