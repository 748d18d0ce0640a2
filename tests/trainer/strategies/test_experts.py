"""Mixture-of-experts models with sharded weights: each rank copies only its own experts."""

from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.config.train import TrainConfig
from raylm.exporting.checkpoint import export_checkpoint
from raylm.models.load import _JoinedExperts, load_model
from raylm.models.prepare import prepare_model
from raylm.objectives.module import LossModule
from raylm.objectives.roles import _make_row_selector
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import restore_weights
from raylm.runs.run_dir import RunDir
from tests.support.published_models import build_published
from tests.support.ranks import Ranks, train_rank
from tests.trainer.strategies.support import SEND_FP32, save_model_with_experts
from tests.trainer.support import Rows, make_config, read_checkpoint, run_in_process


@pytest.mark.parametrize("strategy", ["fsdp", pytest.param("deepspeed", marks=pytest.mark.slow)])
def test_ranks_take_the_steps_of_one_process(strategy: str, tmp_path: Path, pool: Ranks) -> None:
    """There are five experts on three ranks, so the last rank has one."""
    save_model_with_experts(tmp_path / "model")
    settings = ["training.num_epochs=1", "optimizer.learning_rate=1e-3"]
    expected = run_in_process(make_config(tmp_path / "model", tmp_path / "one", *settings), Rows())
    settings += [f"training.strategy={strategy}", "cluster.num_workers=[1,3]"]
    lines = pool.run(3, train_rank, make_config(tmp_path / "model", tmp_path / "three", *settings), Rows())[0]
    found, wanted = ([line["train/loss"] for line in run if "train/loss" in line] for run in (lines, expected))
    np.testing.assert_allclose(found, wanted, rtol=1e-5)


@pytest.mark.parametrize(
    ("strategy", "precision"),
    [
        ("fsdp", "fp32"),
        ("deepspeed", "fp32"),
        pytest.param("ddp", "fp32", marks=pytest.mark.slow),
        *(pytest.param(strategy, "bf16", marks=pytest.mark.slow) for strategy in ("ddp", "fsdp", "deepspeed")),
    ],
)
def test_ranks_train_the_adapters_of_experts_as_one_process(
    strategy: str, precision: str, tmp_path: Path, pool: Ranks
) -> None:
    """One rank has an empty micro-batch in each step. GLM also has shared experts and a dense layer."""
    base = build_published("glm4_moe", tmp_path / "base", n_routed_experts=8, num_experts_per_tok=2)
    settings = ["training.method=lora", "lora.expert_rank=3", f"training.precision={precision}"]
    settings += ["training.max_steps=2", "training.global_batch_size=3", "training.gradient_checkpointing=true"]
    settings += ["optimizer.name=sgd", "optimizer.weight_decay=0", "schedule.name=constant"]
    settings += ["training.micro_batch_tokens=1"]
    run_in_process(make_config(base, tmp_path / "one", *settings), Rows())
    settings += [f"training.strategy={strategy}", "cluster.num_workers=[1,2]", *SEND_FP32[strategy]]
    pool.run(2, train_rank, make_config(base, tmp_path / "two", *settings), Rows())
    expected, state = (read_checkpoint(list_checkpoints(tmp_path / run / "checkpoints")[-1]) for run in ("one", "two"))
    names = [name for name in expected if name.startswith("model/") and "experts" in name and "lora_B" in name]
    assert len(names) == 2 * (2 + 3)
    error = torch.cat([(state[name] - expected[name]).flatten() for name in names])
    update = torch.cat([expected[name].flatten() for name in names])
    assert error.norm() / update.norm() < (1e-5 if precision == "fp32" else 3e-3)


@pytest.mark.parametrize(
    "method",
    [["full"], ["full", "training.freeze=[experts]"], ["lora", "lora.modules_to_save=[norm]"]],
    ids=lambda method: method[-1],
)
def test_an_exported_checkpoint_has_the_trained_experts(method: list[str], tmp_path: Path) -> None:
    """The base is bf16, and the export has the trained weights in fp32."""
    save_model_with_experts(tmp_path / "model", torch.bfloat16)
    settings = [f"training.method={method[0]}", *method[1:], "export.dtype=fp32"]
    config = make_config(tmp_path / "model", tmp_path / "run", *settings, "training.max_steps=2")
    run_in_process(config, Rows())
    checkpoint = list_checkpoints(tmp_path / "run/checkpoints")[-1]
    trained = prepare_model(load_model(config.model, torch.device("cpu")), config)
    restore_weights(LossModule(trained).named_trainable_parameters(), SavedState(checkpoint, read_meta(checkpoint)))
    result = export_checkpoint(config, RunDir(tmp_path / "run"), checkpoint)
    exported, report = AutoModelForCausalLM.from_pretrained(result.export_dir, output_loading_info=True)
    assert not any(report.values())
    assert exported.dtype == torch.float32
    ids = torch.arange(20)[None]
    with torch.no_grad():
        torch.testing.assert_close(exported(ids).logits, trained.eval()(ids).logits, rtol=1e-5, atol=1e-5)
    assert not list((tmp_path / "run").glob(".experts*"))


def test_ranks_of_zero_read_the_experts_of_their_elements(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    """80 elements in rows of 16, of which the ranks keep 27, 27 and 26."""
    config = make_config(tiny_model_dir, tmp_path, "training.strategy=deepspeed", "cluster.num_workers=[1,3]")
    assert pool.run(3, _rows_of_rank, config) == [(0, 2), (1, 4), (3, 6)]


def _rows_of_rank(rank: int, world_size: int, config: TrainConfig) -> tuple[int, int]:
    rows = _make_row_selector(config)(torch.Size([5, 4, 4]))
    return rows.start, rows.stop


def test_joined_experts_in_a_file_need_no_memory(tmp_path: Path) -> None:
    one = torch.ones(1024, 1024)
    before = _anonymous_kib()
    with _JoinedExperts(lambda shape: slice(None), tmp_path):
        joined = torch.stack([one] * 32, dim=0)
    assert bool((joined == 1).all())
    assert _anonymous_kib() - before < joined.nbytes / 1024 / 2
    assert not list(tmp_path.iterdir())


def _anonymous_kib() -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon"))


def test_memory_is_that_of_the_copied_rows() -> None:
    one = torch.ones(1024, 1024)
    process = psutil.Process()
    before = process.memory_info().rss
    with _JoinedExperts(lambda shape: slice(3, 5)):
        joined = torch.cat([torch.stack([one] * 32, dim=0) for _ in range(2)], dim=1)
    assert joined.shape == (32, 2048, 1024)
    assert bool((joined[3:5] == 1).all())
    assert process.memory_info().rss - before < joined.nbytes / 4
