"""Which steps are logged, and their metrics about speed and memory."""

from pathlib import Path

import pytest

from tests.trainer.support import Rows, make_config, run_in_process


def test_metrics_have_operations_and_memory(tiny_model_dir: Path, tmp_path: Path) -> None:
    lines = run_in_process(make_config(tiny_model_dir, tmp_path), Rows())
    # heads 4, of keys and values 2
    blocks = 2 * (2 * 32 * 32 + 2 * 32 * 16 + 3 * 32 * 64)
    head = 320 * 32
    for line in lines:
        flops = 6 * (blocks * line["train/tokens"] + head * line["train/loss_tokens"])
        assert line["train/flops"] == pytest.approx(flops, rel=0.05)  # the vocabulary has a few entries less than 320
    assert all(line["memory/host_gib"] > 0 for line in lines)


def test_every_nth_step_and_the_last_are_logged_with_their_epoch(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "metrics.log_interval_steps=3", "training.global_batch_size=1")
    lines = run_in_process(config, Rows(2))
    assert [(line["step"], line["train/epoch"]) for line in lines] == [(3, 1.5), (4, 2.0)]
    for line in lines:
        assert line["train/tokens_per_second"] == pytest.approx(line["train/tokens"] / line["train/step_s"], rel=1e-3)
