"""Training steps on a GPU are those on a CPU. The worker's own code without Ray: needs torch, transformers and peft.

Run by `make test-gpu`. docs/gpu-status.md says how far these tests have run on a GPU.
"""

from collections.abc import Callable
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist

from raylm.errors import ModelError
from raylm.models.attention.packed import ATTENTIONS, FLASH
from raylm.models.vocabulary import NEW_TOKENS_KEY
from tests.gpu.offloading import check_offloaded_run
from tests.gpu.prefix_trees import RECURRENT, check_random_trees
from tests.support.gradient_faults import AGREE, FAULTS, plant_fault, record_messages
from tests.support.tiny_model import build_large_score_model, build_tiny_model
from tests.trainer.support import PairRows, Rows, make_config, run_in_process

pytestmark = pytest.mark.gpu
GPU = torch.device("cuda", 0)
TOLERANCE = {"fp32": 1e-3, "bf16": 3e-2, "fp16": 1e-2}
"""Relative, of the loss of each step: sums run in another order, and bf16 has 8 bits."""
METHODS = {
    "full": [],
    "lora": ["training.method=lora"],
    "qlora": ["training.method=qlora"],
    "lisa": ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=3"],
    "trainable_tokens": ["training.method=trainable_tokens"],
}


def _skip_if_unsupported(attention: str = "segments", precision: str = "fp32") -> None:
    """Skips what this machine can't run. A T4 has neither bf16 nor the fused attention kernels."""
    spec = ATTENTIONS[attention]
    capability = max(spec.capability or 0, 8 if precision == "bf16" else 0)
    if torch.cuda.get_device_capability(GPU)[0] < capability:
        pytest.skip(f"{attention} in {precision} needs a GPU with compute capability {capability}.0")
    if spec.module:
        pytest.importorskip(spec.module, reason=f"install {spec.package} (for version 2, run `make flash-attn`)")


def _assert_same_losses(folder: Path, run: list[str], on_gpu: list[str], rows: Rows, precision: str = "fp32") -> None:
    """run: settings of both runs; on_gpu: further ones there. The run on the CPU is in fp32."""
    _skip_if_unsupported(precision=precision)
    # With heads of 16 dimensions. flex_attention supports no smaller ones.
    model = build_tiny_model(
        folder / "model",
        hidden_size=64,
        **{NEW_TOKENS_KEY: [200, 80]} if "training.method=trainable_tokens" in run else {},
    )
    run = [*run, "optimizer.learning_rate=1e-3", "training.num_epochs=6"]
    expected = run_in_process(make_config(model, folder / "cpu", *run), rows)
    on_gpu = [*run, *on_gpu, f"training.precision={precision}"]
    with record_messages() as messages:
        found = run_in_process(make_config(model, folder / "gpu", *on_gpu), rows, device=GPU)
    assert [message.startswith(AGREE) for message in messages] == [True], messages
    losses, wanted = (
        np.array([line["train/loss"] for line in lines if "train/loss" in line]) for lines in (found, expected)
    )
    assert len(losses) == len(wanted) >= 10
    np.testing.assert_allclose(losses, wanted, rtol=TOLERANCE[precision])


@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
@pytest.mark.parametrize("method", METHODS)
def test_methods(method: str, precision: str, tmp_path: Path) -> None:
    if method == "qlora":
        pytest.importorskip("bitsandbytes", reason="run `make setup-dev` to install bitsandbytes")
    _assert_same_losses(tmp_path, METHODS[method], [], Rows(), precision)


@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
@pytest.mark.parametrize("expert_rank", [0, 2])
def test_quantized_experts(precision: str, expert_rank: int, published: Callable[[str], Path], tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes", reason="run `make setup-dev` to install bitsandbytes")
    run = [*METHODS["qlora"], f"model.path={published('qwen3_moe')}", f"lora.expert_rank={expert_rank}"]
    _assert_same_losses(tmp_path, run, [], Rows(), precision)


@pytest.mark.parametrize("compiles", [False, True])
@pytest.mark.parametrize("rank", [2, 8])
def test_adapters_on_experts(rank: int, compiles: bool, published: Callable[[str], Path], tmp_path: Path) -> None:
    """Rank 2 is padded for the kernel of grouped products."""
    run = [*METHODS["lora"], f"model.path={published('qwen3_moe')}", f"lora.expert_rank={rank}"]
    _assert_same_losses(tmp_path, run, [f"training.compile={compiles}"], Rows(), "bf16")


@pytest.mark.parametrize("attention", ["segments", "sdpa", "eager", "flex_attention", "varlen", *FLASH])
def test_attention(attention: str, tmp_path: Path) -> None:
    _skip_if_unsupported(attention)
    unpacked = ["training.micro_batch_tokens=1"] if attention in ("sdpa", "eager") else []
    precision = "bf16" if ATTENTIONS[attention].is_flash else "fp32"
    _assert_same_losses(tmp_path, unpacked, [f"model.attention={attention}"], Rows(), precision)


@pytest.mark.parametrize("option", ["", "checkpointing", "compile"])
@pytest.mark.parametrize(
    ("attention", "feature"),
    [
        ("segments", "sinks"),
        *product(["varlen"], ["plain", "window", *RECURRENT]),
        *product(FLASH, ["plain", "window", "softcap"]),
    ],
)
def test_prefix_trees(attention: str, feature: str, option: str) -> None:
    _skip_if_unsupported(attention, "bf16")
    torch.compiler.reset()  # otherwise, the cases together exceed the limit of compiled variants
    check_random_trees(feature, attention, GPU, option, num_trees=10)


@pytest.mark.parametrize("objective", ["dpo", "reward", "orpo"])
def test_objectives(objective: str, tmp_path: Path) -> None:
    _assert_same_losses(tmp_path, [f"objective.name={objective}"], [], PairRows(), "fp32")


@pytest.mark.parametrize("setting", ["training.gradient_checkpointing=false", "training.compile=true"])
def test_what_changes_memory_and_speed_only(setting: str, tmp_path: Path) -> None:
    _assert_same_losses(tmp_path, [], [setting], Rows(), "fp32")


@pytest.mark.parametrize(
    ("method", "precision"), [("full", "fp32"), ("full", "fp16"), ("lora", "bf16"), ("lisa", "bf16")]
)
def test_fsdp_trains_and_resumes_with_cpu_offload(method: str, precision: str, tmp_path: Path) -> None:
    _skip_if_unsupported(precision=precision)
    model = build_tiny_model(tmp_path / "model", hidden_size=64, tie_word_embeddings=False)
    settings = [*METHODS[method], f"training.precision={precision}"]
    dist.init_process_group("cpu:gloo,cuda:nccl", store=dist.HashStore(), rank=0, world_size=1)  # as in ray_train.py
    try:
        check_offloaded_run(model, tmp_path, GPU, settings, TOLERANCE[precision])
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_in_the_backward_pass_stops_the_run(fault: str, tmp_path: Path) -> None:
    _skip_if_unsupported("varlen", "bf16")
    model = build_tiny_model(tmp_path / "model", hidden_size=64)
    settings = ["model.attention=varlen", "training.precision=bf16", "data.max_seq_len=256"]
    with plant_fault(fault, "varlen"), pytest.raises(ModelError, match="gradient of"):
        run_in_process(make_config(model, tmp_path / "run", *settings), Rows(), device=GPU)


@pytest.mark.parametrize(("attention", "precision"), [("varlen", "bf16"), ("segments", "bf16"), ("segments", "fp16")])
def test_large_attention_scores_train_with_fused_kernels(attention: str, precision: str, tmp_path: Path) -> None:
    """Unlike `auto`, a named implementation can't fall back if a startup check rejects it."""
    _skip_if_unsupported(attention, precision)
    model = build_large_score_model(tmp_path / "model")
    run = [*METHODS["lora"], "training.max_steps=2"]
    on_gpu = [f"model.attention={attention}", f"training.precision={precision}"]
    expected = run_in_process(make_config(model, tmp_path / "cpu", *run), Rows())
    found = run_in_process(make_config(model, tmp_path / "gpu", *run, *on_gpu), Rows(), device=GPU)
    assert found[0]["train/loss"] == pytest.approx(expected[0]["train/loss"], rel=TOLERANCE[precision])
