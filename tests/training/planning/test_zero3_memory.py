"""The weights that stay gathered under ZeRO-3 in blocks without gradient checkpointing."""

import weakref
from pathlib import Path

import pytest
import torch
from torch import nn
from transformers import LlamaConfig

from raylm.models.structure import get_decoder_blocks
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.model_sizes import plan_memory
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config
from tests.training.planning.support import LLAMA_3_8B, save_without_weights

ZERO_3 = (
    "cluster.num_workers=2",
    "deepspeed.config={zero_optimization: {stage: 3, max_reuse_distance: 0, param_persistence_threshold: 0, "
    "max_live_parameters: 0}}",
)
BLOCK_BYTES = 2 * 4096 * (2 * 4096 + 2 * 1024 + 3 * 14336)
"""The matrices of a Llama 3 8B block in bf16."""


class HeldWeights(Callback):
    """Logs how many blocks' gathered `down_proj` is still allocated when the last block starts."""

    def before_step(self, run: Run) -> None:
        """See Callback."""
        *blocks, last = get_decoder_blocks(run.model)
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._counts: list[int] = []
        self._hooks = [block.mlp.down_proj.base_layer.register_forward_pre_hook(self._watch) for block in blocks]
        self._hooks.append(last.register_forward_pre_hook(lambda *_: self._counts.append(len(self._storages))))

    def _watch(self, layer: nn.Module, _: object) -> None:
        self._storages.add(next(layer.parameters()).untyped_storage())

    def after_step(self, run: Run, result: StepResult) -> None:
        """See Callback."""
        for hook in self._hooks:
            hook.remove()
        run.log({"held": self._counts[0]})


def test_deepspeed_frees_only_the_checkpointed_blocks(pool: Ranks, tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", num_hidden_layers=4)
    settings = ["training.method=lora", "training.gradient_checkpointing=3", "training.max_steps=2", ONE_MICRO_BATCH]
    config = make_config(model, tmp_path / "run", *ZERO_3, *settings, f"training.callbacks=[{__name__}:HeldWeights]")
    lines = pool.run(2, train_rank, config, Rows())[0]
    assert [line["held"] for line in lines if "held" in line][-1] == 2


@pytest.mark.parametrize(("method", "setting", "num_blocks"), [("lora", False, 3), ("lora", 2, 2), ("full", False, 0)])
def test_the_plan_counts_the_other_blocks(method: str, setting: int, num_blocks: int, tmp_path: Path) -> None:
    """Two of the five blocks are gathered anyway. Full fine-tuning saves bf16 copies, which count as activations."""
    model = save_without_weights(LlamaConfig(num_hidden_layers=5, **LLAMA_3_8B), tmp_path)
    config = make_config(model, tmp_path, *ZERO_3, f"training.method={method}", "data.max_seq_len=8")
    checkpointed = plan_memory(config.replace({"training.gradient_checkpointing": True}))
    memory = plan_memory(config.replace({"training.gradient_checkpointing": setting}))
    assert (memory.communication - checkpointed.communication) / BLOCK_BYTES == pytest.approx(num_blocks, abs=0.1)
    assert memory.peak - checkpointed.peak >= num_blocks * BLOCK_BYTES


def test_the_plan_follows_the_capped_limits_and_the_communication_type(tmp_path: Path) -> None:
    model = save_without_weights(LlamaConfig(num_hidden_layers=5, **LLAMA_3_8B), tmp_path)

    def plan(content: str) -> int:
        settings = ("cluster.num_workers=2", "training.strategy=deepspeed", "data.max_seq_len=8")
        return plan_memory(make_config(model, tmp_path, *settings, f"deepspeed.config={content}")).communication

    default = plan("{zero_optimization: {stage: 3}}")
    assert plan("{zero_optimization: {max_reuse_distance: 2e10, max_live_parameters: 2e10}}") == default
    wider = 2 * 4096**2 + 2 * BLOCK_BYTES  # the bucket, and the two gathered blocks
    assert plan("{communication_data_type: fp32}") - default == pytest.approx(wider, rel=1e-4)
