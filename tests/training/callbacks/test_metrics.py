"""The metrics of a step about its speed and memory."""

from pathlib import Path

import pytest

from tests.training.support import Rows, make_config, run_in_process


def test_metrics_have_operations_and_memory(tiny_model_dir: Path, tmp_path: Path) -> None:
    lines = run_in_process(make_config(tiny_model_dir, tmp_path), Rows())
    # heads 4, of keys and values 2
    blocks = 2 * (2 * 32 * 32 + 2 * 32 * 16 + 3 * 32 * 64)
    head = 320 * 32
    for line in lines:
        flops = 6 * (blocks * line["train/tokens"] + head * line["train/loss_tokens"])
        assert line["train/flops"] == pytest.approx(flops, rel=0.05)  # the vocabulary has a few entries less than 320
    assert all(line["memory/host_gib"] > 0 for line in lines)
