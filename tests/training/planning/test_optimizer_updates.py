"""The temporary memory of each optimizer's update with a GPU's defaults, and the plan's count of it."""

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from raylm.config.trainer import OptimizerConfig
from raylm.optim.build import allows_foreach, build_optimizer
from raylm.optim.registry import OPTIMIZERS
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.optimizer_state import estimate_update_bytes
from raylm.training.planning.trace import CPU, LiveMemoryMode
from tests.support.machines import GIB, MODELS, describe_run

SHAPES = {f"layers.{index}.weight": (72, 64) for index in range(24)}
COPY_BYTES = 24 * 72 * 64 * 4
OWN = "torch.optim:ASGD"
NAMES = [*(name for name, spec in OPTIMIZERS.items() if not spec.paged), OWN]


def measure_update(name: str, *, is_large: bool, **options: Any) -> tuple[float, float]:
    """Returns the measured and planned temporary memory of building and stepping, in copies of the weights."""
    config = OptimizerConfig(name=name, learning_rate=1e-4, weight_decay=0.1, options=options)
    # PyTorch's optimizers only default to foreach on real GPUs.
    gpu_defaults = mock.patch("torch.optim.optimizer._get_foreach_kernels_supported_devices", return_value=["cpu"])
    with gpu_defaults, LiveMemoryMode([], CPU) as live:
        named = [(key, nn.Parameter(torch.randn(shape))) for key, shape in SHAPES.items()]
        for _, weight in named:
            weight.grad = torch.randn_like(weight)
        if is_large:  # like the blocks that LISA has frozen
            named.append(("frozen.weight", nn.Parameter(torch.zeros(1).expand(2**14, 2**14))))
        optimizer = build_optimizer(named, config)
        optimizer.step()
        optimizer.step()
    may_use_foreach = allows_foreach(weight for _, weight in named)
    planned = estimate_update_bytes(config, SHAPES, may_use_foreach=may_use_foreach, on_gpu=True)
    return (live.peak - live.now) / COPY_BYTES, planned / COPY_BYTES


@pytest.mark.parametrize("name", NAMES)
def test_a_large_model_is_updated_without_a_copy_of_its_weights(name: str) -> None:
    measured, planned = measure_update(name, is_large=True)
    assert measured < 0.5
    assert planned == pytest.approx(measured, abs=0.1)


@pytest.mark.parametrize("name", NAMES)
def test_the_plan_counts_the_copies_of_small_weights(name: str) -> None:
    measured, planned = measure_update(name, is_large=False)
    assert planned == pytest.approx(measured, abs=0.1)


@pytest.mark.parametrize(
    ("name", "is_large", "options", "batches"),
    [
        ("radam", False, {}, True),
        ("radam", False, {"foreach": False}, False),
        ("radam", True, {"foreach": True}, True),
        ("lion", True, {"foreach": True}, True),
        ("adamw", True, {"fused": False, "foreach": True}, True),
        ("adamw", False, {"fused": False}, False),
    ],
)
def test_small_weights_keep_foreach_and_the_option_wins(
    name: str, is_large: bool, options: dict[str, bool], batches: bool
) -> None:
    measured, planned = measure_update(name, is_large=is_large, **options)
    assert (measured > 0.9) == batches
    assert planned == pytest.approx(measured, abs=0.1)


@pytest.mark.parametrize(
    ("settings", "place", "copy_gib"),
    [
        (["strategy=single"], "peak", 30),
        (["strategy=fsdp", "num_workers=4"], "peak", 7.5),
        (["strategy=fsdp", "num_workers=4", "fsdp.cpu_offload=true"], "host", 7.5),
    ],
)
def test_the_plan_of_an_8b_model_includes_the_copies_that_it_asks_for(
    settings: list[str], place: str, copy_gib: float, tmp_path: Path
) -> None:
    base = ["method=full", "gradient_checkpointing=true", "optimizer.name=adabelief", *settings]
    default = describe_run(MODELS["Llama 8B"], tmp_path / "default", *base)
    asking = describe_run(MODELS["Llama 8B"], tmp_path / "asking", *base, "optimizer.options.foreach=true")
    estimator = MemoryEstimator(default, "bf16")
    without, with_copies = (
        getattr(estimator.estimate(config, None, tokens=128, accumulated=False, on_gpu=True), place)
        for config in (default, asking)
    )
    assert 1.4 < (with_copies - without) / GIB / copy_gib <= 2
