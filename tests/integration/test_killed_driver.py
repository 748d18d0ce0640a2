"""A driver that is killed in the middle of a training."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.metrics import read_metrics
from tests.conftest import PAIRS
from tests.integration.drivers import ROOT
from tests.waiting import wait_until

STEPS = 200


def _losses(run_dir: Path) -> list[float]:
    return [line["train/loss"] for line in read_metrics(run_dir) if "train/loss" in line]


@pytest.mark.slow
def test_a_killed_driver_resumes_bit_for_bit(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> None:
    options = [
        f"model.path={tiny_model_dir}",
        f"data.train={write_dataset(PAIRS)}",
        "data.max_seq_len=64",
        "training.method=full",
        "lora=null",
        f"training.max_steps={STEPS}",
        "training.num_epochs=20",
        "checkpoint.interval_steps=5",
        "optimizer.learning_rate=0.01",
    ]

    def command(run_dir: Path, *extra: str) -> list[str]:
        train = [sys.executable, "-m", "raylm.cli", "train", "examples/tiny.yaml"]
        return [*train, f"run.dir={run_dir}", *options, *extra]

    subprocess.run(command(tmp_path / "whole"), check=True, cwd=ROOT)
    killed = tmp_path / "killed"
    driver = subprocess.Popen(command(killed), cwd=ROOT)
    try:
        wait_until(lambda: len(_losses(killed)) >= 17 or driver.poll() is not None, "step 17 has ended")
    finally:
        driver.kill()
        driver.wait()
    assert 17 <= len(_losses(killed)) < STEPS
    output = subprocess.check_output(command(killed, "training.resume=auto", "--json"), cwd=ROOT)
    assert json.loads(output.splitlines()[-1])["steps"] == STEPS
    assert _losses(killed) == _losses(tmp_path / "whole")
