"""SIGTERM during training saves a checkpoint."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.metrics import read_metrics
from tests.integration.sweep_support import ROOT, write_sweep
from tests.support.conversations import PAIRS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def config_file(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> Path:
    sweep = write_sweep(tmp_path, tiny_model_dir, write_dataset(PAIRS), write_dataset(PAIRS[:6], "e.json"))
    base = yaml.safe_load(sweep.read_text())["base"]
    training = tmp_path / "train.yaml"
    training.write_text(yaml.safe_dump({**base, "run": {"output": str(tmp_path / "run")}}))
    return training


@pytest.fixture
def training(config_file: Path, tmp_path: Path, ray_dir: Path) -> Iterator[subprocess.Popen[str]]:
    """A training without end that has taken a step, below `timeout`."""
    options = ["training.max_steps=99999", "training.num_epochs=99999"]
    driver = subprocess.Popen(
        ["timeout", "3600", sys.executable, "-m", "raylm.cli", "train", str(config_file), *options],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    wait_until(lambda: driver.poll() is not None or read_metrics(tmp_path / "run"), "a step has ended")
    assert driver.poll() is None, driver.communicate()[0]
    children = psutil.Process(driver.pid).children(recursive=True)
    yield driver
    _, alive = psutil.wait_procs(children, timeout=180)
    assert not alive


def test_a_run_below_timeout_stops_with_a_checkpoint(training: subprocess.Popen[str], tmp_path: Path) -> None:
    """`timeout` sends SIGTERM to its command and then to its process group, as Slurm and shells do."""
    training.send_signal(signal.SIGTERM)  # it passes the signal on as if the time were over
    said, _ = training.communicate(timeout=120)
    assert f"it was asked to stop\nto continue     raylm train {tmp_path}/run/config.yaml resume=auto\n" in said
    assert training.returncode == -signal.SIGTERM, said
    assert find_newest_checkpoint(tmp_path / "run" / "checkpoints")
