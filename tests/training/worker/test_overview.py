"""The block in the log. tests/e2e/test_jobs.py reads it in the log of a job."""

import logging
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from transformers import LlamaConfig

from raylm.runs.progress import OPEN_END
from raylm.runs.run_dir import RunDir
from raylm.training.callbacks.base import Run
from raylm.training.worker.overview import log_overview
from tests.training.support import make_config


def test_the_block_names_lisa_zero_and_the_devices_of_all_ranks(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    config = make_config(Path("org/model"), Path("r"), "training.method=lisa", "training.strategy=deepspeed")
    job: Any = SimpleNamespace(config=config, run=RunDir(Path("/r"), uri="s3://bucket/r?region=a"), num_steps=OPEN_END)
    strategy: Any = SimpleNamespace(
        rank=0,
        device=torch.device("cpu"),
        gather=lambda name: [name, "NVIDIA L4", "NVIDIA L4"],
        module=SimpleNamespace(model=SimpleNamespace(config=LlamaConfig(attn_implementation="raylm_varlen"))),
    )
    log_overview(Run(job, strategy, "bf16", step=5))
    assert caplog.messages[-1].splitlines()[1:] == [
        "  model          org/model",
        "  method         lisa (2 active layers for 20 steps each), objective sft",
        "  strategy       deepspeed (ZeRO-3)",
        "  workers        1 on CPU, 2 on NVIDIA L4",
        "  precision      bf16",
        "  attention      varlen",
        "  steps          as many as the session takes, continuing after step 5",
        "  run directory  s3://bucket/r",
    ]
