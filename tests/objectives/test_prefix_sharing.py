"""Which models can share prefixes. tests/models/attention/test_prefixes.py compares their gradients."""

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.models.attention.packed import SEGMENTS, resolve_attention
from raylm.objectives.module import LossModule
from tests.gpu.prefix_trees import build_module
from tests.support.probe import start_probe

CPU = torch.device("cpu")


def test_a_model_with_convolutions_cannot_share() -> None:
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
    assert not start_probe(module, "bf16").can_share_prefixes()


@pytest.mark.parametrize(("attention", "expected"), [("segments", True), ("sdpa", False), ("eager", False)])
def test_attention_with_a_mask_cannot_share(attention: str, expected: bool) -> None:
    module = build_module("plain", attention, CPU)
    assert start_probe(module).can_share_prefixes() == expected


@pytest.mark.parametrize(("max_seq_len", "expected"), [(64, True), (65, False)])
def test_positions_that_depend_on_a_micro_batch_prevent_sharing(max_seq_len: int, expected: bool) -> None:
    rope = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}
    module = build_module("plain", "segments", CPU, rope_parameters=rope, max_position_embeddings=64)
    assert start_probe(module, max_seq_len=max_seq_len).can_share_prefixes() == expected
