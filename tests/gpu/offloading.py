"""A check of `fsdp.cpu_offload` for a real or a pretended GPU. It needs a process group with one rank."""

from pathlib import Path

import numpy as np
import torch

from raylm.runs.checkpoints.layout import list_checkpoints
from tests.trainer.support import Rows, make_config, run_in_process

_OFFLOADED = ("training.strategy=fsdp", "cluster.num_workers=1", "fsdp.cpu_offload=true")
_RUN = (
    *("training.max_steps=4", "optimizer.learning_rate=1e-3", "optimizer.max_grad_norm=0.01"),
    *("checkpoint.interval_steps=2", "checkpoint.asynchronous=false"),
)


def check_offloaded_run(model: Path, folder: Path, device: torch.device, settings: list[str], tolerance: float) -> None:
    """Checks that an offloaded run and its resumed second half have the same losses as a plain run on the GPU.
    Every step clips its gradients."""

    def train(name: str, *layout: str, start_from: Path | None = None) -> list[float]:
        config = make_config(model, folder / name, *_RUN, *settings, *layout)
        lines = run_in_process(config, Rows(), device=device, start_from=start_from)
        return [line["train/loss"] for line in lines if "train/loss" in line]

    expected = train("plain")
    assert len(expected) == 4
    np.testing.assert_allclose(train("offloaded", *_OFFLOADED), expected, rtol=tolerance)
    halfway = list_checkpoints(folder / "offloaded/checkpoints")[0]
    np.testing.assert_allclose(train("resumed", *_OFFLOADED, start_from=halfway), expected[2:], rtol=tolerance)
