"""A prompt that the two sides of a pair share is computed once, with the same result."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.config.objective import SimpoSettings
from raylm.config.shared import ModelConfig
from raylm.models.attention.packed import SEGMENTS, resolve_attention
from raylm.models.load import load_model
from raylm.objectives.dpo import SimpoObjective
from raylm.objectives.module import LossModule, try_shared_prompts
from raylm.objectives.shared_prefix import share_prompts
from tests.training.support import PairRows

CPU = torch.device("cpu")


def test_a_row_has_each_common_beginning_once() -> None:
    rows = PairRows(0)
    sides = [([5, 6, 7, 1], [5, 6, 7, 2, 3]), ([8, 9], [4, 9]), ([1, 2, 3], [1, 2])]
    rows.sides = [tuple((np.array(ids, np.int32), np.ones(len(ids), bool)) for ids in pair) for pair in sides]
    rows.margins = np.zeros(3, np.float32)
    batch = rows.batch(range(3))
    shared = share_prompts(batch)
    assert shared.batch.input_ids[0].tolist() == [5, 6, 7, 1, 2, 3, 8, 9, 4, 9, 1, 2, 3, 2]
    assert shared.batch.seq_lengths.tolist() == [3, 1, 2, 2, 2, 1, 2, 1]
    assert shared.continues.tolist() == [-1, 0, 0, -1, -1, -1, 5, 5]
    assert shared.batch.input_ids[0][shared.copies].tolist() == batch.input_ids[0].tolist()


@pytest.mark.parametrize("settings", [{}, {"model_type": "mistral", "sliding_window": 5}], ids=["full", "window"])
def test_losses_and_gradients_are_the_same(settings: dict[str, object], tiny_model_dir: Path) -> None:
    rows = PairRows(8)
    module = LossModule(load_model(ModelConfig(path=str(tiny_model_dir)), CPU), SimpoObjective(SimpoSettings()))
    if settings:
        config = AutoConfig.for_model(**{**module.model.config.to_dict(), **settings})
        config._attn_implementation = resolve_attention("segments", CPU)
        torch.manual_seed(0)
        module = LossModule(AutoModelForCausalLM.from_config(config), module.objective)
    wanted = [parameter for _, parameter in module.named_trainable_parameters()]
    expected = module(rows.batch(range(8)))
    gradients = torch.autograd.grad(expected[0], wanted)
    try_shared_prompts(module)
    assert module.shares_prompts
    found = module(rows.batch(range(8)))
    torch.testing.assert_close(found, expected, rtol=1e-5, atol=1e-5)
    for one, other in zip(torch.autograd.grad(found[0], wanted), gradients, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-3, atol=float(other.abs().max()) * 1e-4)


def test_a_model_with_convolutions_computes_each_side() -> None:
    config = AutoConfig.for_model(
        "lfm2",
        vocab_size=300,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        layer_types=["conv", "full_attention"],
        initializer_range=0.002,  # the convolution changes the outputs by less than the tolerance
    )
    config._attn_implementation = resolve_attention("segments", CPU)
    module = LossModule(AutoModelForCausalLM.from_config(config))
    assert config._attn_implementation == SEGMENTS
    try_shared_prompts(module, "bf16")
    assert not module.shares_prompts


def test_attention_with_a_mask_computes_each_side(tiny_model_dir: Path) -> None:
    """Also if it replaces an implementation that shares prompts."""
    module = LossModule(load_model(ModelConfig(path=str(tiny_model_dir)), CPU))
    batch = PairRows(2).batch(range(2))
    expected = module(batch)
    try_shared_prompts(module)
    module.model.config._attn_implementation = "eager"
    torch.testing.assert_close(module(batch), expected)
    try_shared_prompts(module)
    assert not module.shares_prompts
