"""Offloading releases the inputs of decoder blocks, and no value of gradient checkpointing changes a result."""

import weakref
from pathlib import Path

import pytest
import torch

from raylm.models.structure import get_decoder_blocks
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.utils.device import autocast
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import CPU, Rows, load_module, make_config, read_checkpoint

ROWS = Rows()
STEPS = ("training.max_steps=2", "training.precision=bf16")
LORA = ["training.method=lora", "lora.dropout=0.2"]
QLORA = ["training.method=qlora", "lora.dropout=0.2"]
LISA = ["training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=1"]


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("dropout") / "model", attention_dropout=0.2)


def assert_equal_checkpoints(run: Path, other: Path) -> None:
    states = []
    for folder in (run, other):
        checkpoint = find_newest_checkpoint(folder / "checkpoints")
        assert checkpoint is not None
        states.append(read_checkpoint(checkpoint))
    torch.testing.assert_close(states[0], states[1], rtol=0, atol=0)


@pytest.mark.parametrize(("setting", "num_alive"), [("true", 2), ("offload", 0)])
@pytest.mark.parametrize("method", ["full", "lora"])
def test_no_input_of_a_block_stays_on_the_device(
    model: Path, tmp_path: Path, method: str, setting: str, num_alive: int
) -> None:
    config = make_config(model, tmp_path, f"training.method={method}", f"training.gradient_checkpointing={setting}")
    module = load_module(config, CPU, "fp32").train()
    inputs = []
    for block in get_decoder_blocks(module.model):
        block.register_forward_pre_hook(lambda _, args: inputs.append(weakref.ref(args[0].untyped_storage())))
    loss = module(ROWS.batch([0, 1]))
    assert len(inputs) == 2
    assert sum(storage() is not None for storage in inputs) == num_alive
    loss.backward()


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp32", torch.float32)])
def test_qlora_has_the_activations_that_the_planner_counts(
    model: Path, tmp_path: Path, precision: str, dtype: torch.dtype
) -> None:
    """The planner traces nn.Linear in place of the modules of bitsandbytes."""
    module = load_module(make_config(model, tmp_path, *QLORA), CPU, precision)
    with autocast(precision, CPU):
        assert get_decoder_blocks(module.model)[0].mlp.up_proj(torch.ones(1, 4, 32)).dtype == dtype


@pytest.mark.parametrize("method", [[], LORA, QLORA], ids=" ".join)
def test_gradients_are_the_same_bit_for_bit(
    model: Path, tmp_path: Path, method: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With dropout, and inputs of several parts."""
    monkeypatch.setattr("raylm.models.gradient_checkpointing.PINNED_BLOCK_BYTES", 1000)
    results = []
    for setting in ("false", "true", "offload"):
        config = make_config(model, tmp_path, *method, f"training.gradient_checkpointing={setting}")
        module = load_module(config, CPU, "bf16").train()
        torch.manual_seed(0)
        with autocast("bf16", CPU):
            loss = module(ROWS.batch([0, 1]))
        loss.backward()
        gradients = [parameter.grad for _, parameter in module.named_trainable_parameters()]
        results.append([loss, torch.rand(1), *gradients])  # later micro-batches get the same random numbers
        torch.testing.assert_close(results[-1], results[0], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "method"),
    [("ddp", LISA), ("fsdp", QLORA), ("deepspeed", LORA)],
    ids=str,
)
def test_results_of_ranks_are_the_same_bit_for_bit(
    pool: Ranks, model: Path, tmp_path: Path, strategy: str, method: list[str]
) -> None:
    settings = [*STEPS, *method, f"training.strategy={strategy}", "cluster.num_workers=2"]
    for setting in ("false", "offload"):
        config = make_config(model, tmp_path / setting, *settings, f"training.gradient_checkpointing={setting}")
        pool.run(2, train_rank, config, ROWS)
    assert_equal_checkpoints(tmp_path / "offload", tmp_path / "false")
