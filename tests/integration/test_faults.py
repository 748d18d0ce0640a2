"""Failures of workers on Ray: the error is described, and the run ends with the same result as without a failure."""

import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from safetensors.torch import load_file

import raylm
from raylm.errors import CheckpointError
from raylm.runs.events import (
    PhaseStart,
    parse_event,
    read_events,
)
from raylm.runs.metrics import read_metrics
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.processes import command_line
from tests.support.rank_notes import NOTE_PROCESS, read_process
from tests.support.settings import PLAIN_FULL

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ray_cluster")]


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any) -> dict[str, Any]:
    return {
        **PLAIN_FULL,
        "model.path": str(tiny_model_dir),
        "data.train": str(write_dataset(PAIRS)),
        "data.max_seq_len": 64,
        "training": {"num_epochs": 12, "global_batch_size": 4, "micro_batch_tokens": 64, "precision": "fp32"},
        "optimizer.learning_rate": 1e-3,
        "checkpoint.interval_steps": 3,
        "metrics.report_to": [],
        "export.enabled": False,
        "cluster": {"num_workers": 2, "cpus_per_worker": 1, "stuck_timeout_s": 20},
    }


def _losses(run_dir: Path) -> list[float]:
    return [line["train/loss"] for line in read_metrics(run_dir) if "train/loss" in line]


def _freeze_rank_1(run_dir: Path) -> list[int]:
    """Stops the process of rank 1 after seven steps. Returns a list that contains its id from then on."""
    frozen: list[int] = []

    def send() -> None:
        while len(_losses(run_dir)) < 7:
            time.sleep(0.02)
        process = psutil.Process(read_process(run_dir, 1)["pid"])
        assert "RayTrainWorker" in command_line(process)
        os.kill(process.pid, signal.SIGSTOP)
        frozen.append(process.pid)

    threading.Thread(target=send, daemon=True).start()
    return frozen


def test_a_frozen_rank_is_named_and_the_run_goes_on(settings: dict[str, Any], tmp_path: Path) -> None:
    """SIGSTOP has the same effect as a device that hangs: the process exists, but does nothing."""
    whole = in_process.train(settings, {"run.output": str(tmp_path / "whole"), "cluster.num_workers": 1})
    frozen = _freeze_rank_1(tmp_path / "run")
    raylm.train(settings, {"run.output": str(tmp_path / "run"), "training.callbacks": [NOTE_PROCESS]})
    restarts = [event for event in read_events(tmp_path / "run") if event["phase"] == "restarting the workers"]
    lost = next(event["warning"] for event in restarts if "The workers were lost" in event.get("warning", ""))
    assert f"rank 1 (process {frozen[0]} on " in lost
    np.testing.assert_allclose(_losses(tmp_path / "run"), _losses(Path(whole.run_dir)), rtol=1e-4)
    assert not psutil.pid_exists(frozen[0]), "nothing stays behind"


def test_an_error_of_one_rank_ends_all_ranks(settings: dict[str, Any], tmp_path: Path) -> None:
    """Under ZeRO, only one rank reads the damaged optimizer state. The other waits for it in a collective, which could
    take half an hour."""
    run = {"run.output": str(tmp_path / "run"), "training.max_steps": 1}
    in_process.train(settings, {**run, "cluster.num_workers": 1})
    (damaged,) = (tmp_path / "run").glob("checkpoints/step-*/state-00000-of-00001.safetensors")
    content = bytearray(damaged.read_bytes())
    moment = load_file(damaged)["optimizer/model.layers.0.input_layernorm.weight/exp_avg@0"]
    content[content.index(moment.numpy().tobytes())] ^= 1
    damaged.write_bytes(content)
    run |= {"training.strategy": "deepspeed", "deepspeed.stage": 2}
    with pytest.raises(CheckpointError, match=r"state-00000-of-00001\.safetensors is damaged"):
        raylm.train(settings, {**run, "training.max_steps": 2, "training.resume": "auto"})
    groups = [event for event in read_events(tmp_path / "run") if event["phase"] == "loading the model"]
    groups = [event for event in groups if isinstance(parse_event(event), PhaseStart)]  # the others are messages
    assert len(groups) == 2, "the error is not retried"
