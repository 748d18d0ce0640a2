"""Data types of frozen weights."""

import copy
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.data.batching.batch import collate
from raylm.models.precision import convert_weights
from raylm.objectives.module import LossModule
from raylm.utils.device import autocast

SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 4, "head_dim": 8}


def _model(family: str, **settings: Any) -> Any:
    """Returns a model with random weights in bf16."""
    torch.manual_seed(0)
    shared = {"num_hidden_layers": 2, "num_key_value_heads": 2, "initializer_range": 0.2, "pad_token_id": 0}
    config = AutoConfig.for_model(family, **SIZES, **shared, **settings)
    return AutoModelForCausalLM.from_config(config).bfloat16()


@pytest.mark.parametrize("family", ["llama", "gemma3_text", "phi"])
def test_frozen_weights_in_bf16_give_the_same_bits(family: str) -> None:
    """Gemma scales its embeddings in the data type of their weights."""
    stored = _model(family)
    for parameter in stored.parameters():
        parameter.requires_grad_(parameter.ndim < 2)
    full = copy.deepcopy(stored).float()
    convert_weights(stored, "bf16")
    assert {parameter.dtype for parameter in stored.parameters() if parameter.ndim > 1} >= {torch.bfloat16}
    ids = np.arange(3, 30).astype(np.int32)
    batch = collate([ids], [np.ones(len(ids), bool)])
    found = []
    for model in (stored, full):
        with autocast("bf16", torch.device("cpu")):
            loss = LossModule(model)(batch)[0]
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        found.append([loss, *torch.autograd.grad(loss, trained)])
    assert all(torch.equal(one, other) for one, other in zip(*found, strict=True))
