"""The block in the log. tests/e2e/test_jobs.py reads it in the log of a job."""

import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from raylm.runs.run_dir import RunDir
from raylm.trainer.job import THIS_PROCESS
from raylm.trainer.overview import log_overview
from tests.trainer.support import make_config


def test_the_block_names_lisa_and_the_stage_of_zero(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    config = make_config(Path("org/model"), Path("r"), "training.method=lisa", "training.strategy=deepspeed")
    job: Any = SimpleNamespace(config=config, run_dir=RunDir(Path("/r"), uri="s3://bucket/r?region=a"))
    log_overview(job, torch.device("cpu"), "bf16", THIS_PROCESS, rank=0, world_size=1)
    assert caplog.messages == [
        "method          lisa (2 active layers for 20 steps each), objective sft",
        "workers         1 on CPU, bf16, DeepSpeed ZeRO-3",
        "runs in         this process",
        "output          s3://bucket/r",
    ]
