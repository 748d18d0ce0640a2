"""Which models can share prefixes. tests/models/attention/test_prefixes.py compares their gradients."""

from typing import Any

import pytest
import torch

from raylm.objectives.module import LossModule
from raylm.objectives.probe import find_model_obstacle
from tests.gpu.prefix_trees import build_module
from tests.support.families import EXPERTS, build_random_model
from tests.support.probe import start_probe

CPU = torch.device("cpu")


def test_a_hybrid_model_shares() -> None:
    assert start_probe(build_module("gated delta", "segments", CPU)).can_share_prefixes()


@pytest.mark.parametrize(
    ("family", "settings"),
    [("recurrent_gemma", {"lru_width": 32, "num_hidden_layers": 3}), ("minimax", EXPERTS)],
    ids=["its own convolution", "no convolution"],
)
def test_unknown_recurrent_layers_prevent_sharing(family: str, settings: dict[str, Any]) -> None:
    module = LossModule(build_random_model(family, settings))
    assert find_model_obstacle(module.model, 64) == "this model's recurrent layers"


@pytest.mark.parametrize(("attention", "expected"), [("segments", True), ("sdpa", False), ("eager", False)])
def test_attention_with_a_mask_cannot_share(attention: str, expected: bool) -> None:
    module = build_module("plain", attention, CPU)
    assert start_probe(module).can_share_prefixes() == expected


@pytest.mark.parametrize(("max_seq_len", "expected"), [(64, True), (65, False)])
def test_positions_that_depend_on_a_micro_batch_prevent_sharing(max_seq_len: int, expected: bool) -> None:
    rope = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}
    module = build_module("plain", "segments", CPU, rope_parameters=rope, max_position_embeddings=64)
    assert start_probe(module, max_seq_len=max_seq_len).can_share_prefixes() == expected
