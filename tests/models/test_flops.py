"""The number of floating-point operations, compared with PyTorch's count for a step."""

from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode
from transformers import LlamaConfig, MixtralConfig
from transformers.models.auto import AutoModelForCausalLM

from raylm.config.trainer import LoraConfig
from raylm.data.batching.batch import collate
from raylm.models.lora.apply import add_lora
from raylm.objectives.module import LossModule

SIZES: dict[str, Any] = {
    "vocab_size": 1000,
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "attn_implementation": "sdpa",
}
MOE: dict[str, Any] = {"num_local_experts": 8, "num_experts_per_tok": 2}


def _freeze_lower_half(model: Any) -> Any:
    model.model.embed_tokens.requires_grad_(False)
    model.model.layers[:3].requires_grad_(False)
    return model


def _count_grouped(rows: torch.Size, matrices: torch.Size, *_: Any, **__: Any) -> int:
    """PyTorch's counter has no formula for grouped products. Each row is multiplied by one of the matrices."""
    return 2 * rows.numel() * matrices[-1]


CASES: dict[str, Any] = {
    "dense": (LlamaConfig(**SIZES), lambda model: model),
    "tied": (LlamaConfig(**SIZES, tie_word_embeddings=True), lambda model: model),
    "experts": (MixtralConfig(**SIZES, **MOE), lambda model: model),
    "lora-experts": (MixtralConfig(**SIZES, **MOE), lambda model: add_lora(model, LoraConfig(expert_rank=32), seed=0)),
    "lora": (LlamaConfig(**SIZES), lambda model: add_lora(model, LoraConfig(), seed=0)),
    "frozen-lower-half": (LlamaConfig(**SIZES), _freeze_lower_half),
}


@pytest.mark.parametrize("case", CASES)
def test_the_count_is_that_of_the_products_that_run(case: str) -> None:
    """The sequences are short, so that the operations of attention do not matter."""
    config, prepare = CASES[case]
    module = LossModule(prepare(AutoModelForCausalLM.from_config(config))).train()
    rng = np.random.default_rng(0)
    batch = collate([rng.integers(0, 1000, 16).astype(np.int32)] * 8, [np.arange(16) >= 12] * 8)
    with FlopCounterMode(display=False, custom_mapping={torch.ops.aten._grouped_mm: _count_grouped}) as counter:
        module(batch).backward()
    counted = module.count_flops(tokens=batch.num_tokens, loss_tokens=batch.loss_tokens)
    assert counted == pytest.approx(counter.get_total_flops(), rel=0.05)
