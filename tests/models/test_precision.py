"""The choice of precision, and the data types of frozen weights."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import collate
from raylm.engines.vllm_engine import choose_engine_dtype
from raylm.models.files.opened import open_model
from raylm.models.load import load_as_stored
from raylm.models.precision import choose_precision, convert_weights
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
    _assert_same_bits_as_fp32(_model(family))


def test_both_scaled_tables_of_gemma_4_stay_in_bf16(published: Callable[[str], Path]) -> None:
    model = load_as_stored(ModelConfig(path=str(published("gemma4_e"))))
    _assert_same_bits_as_fp32(model)
    assert model.get_decoder().embed_tokens_per_layer.weight.dtype == torch.bfloat16


def test_tables_of_positions_and_tables_with_adapters_are_fp32() -> None:
    adapted = get_peft_model(
        _model("gemma3_text", tie_word_embeddings=False), LoraConfig(target_modules=["embed_tokens"])
    )
    with_positions = _model("gpt2").requires_grad_(False)
    for model in (adapted, with_positions):
        convert_weights(model, "bf16")
    assert adapted.get_input_embeddings().base_layer.weight.dtype == torch.float32
    assert with_positions.transformer.wpe.weight.dtype == torch.float32


def _assert_same_bits_as_fp32(stored: Any) -> None:
    """Converts a model with frozen matrices for bf16 steps, and compares its loss and gradients with a copy in fp32."""
    for parameter in stored.parameters():
        parameter.requires_grad_(parameter.ndim < 2)
    full = copy.deepcopy(stored).float()
    convert_weights(stored, "bf16")
    assert stored.get_input_embeddings().weight.dtype == torch.bfloat16
    ids = np.arange(3, 30).astype(np.int32)
    batch = collate([ids], [np.ones(len(ids), bool)])
    found = []
    for model in (stored, full):
        with autocast("bf16", torch.device("cpu")):
            loss = LossModule(model)(batch)[0]
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        found.append([loss, *torch.autograd.grad(loss, trained)])
    assert all(torch.equal(one, other) for one, other in zip(*found, strict=True))


@pytest.mark.parametrize(
    ("family", "on_t4"),
    [("llama", "fp16"), ("gemma", "fp16"), *((name, "fp32") for name in ("gemma3", "shieldgemma2", "gpt_oss"))],
)
def test_auto_avoids_fp16_for_models_that_overflow(family: str, on_t4: str, tmp_path: Path) -> None:
    AutoConfig.for_model(family).save_pretrained(tmp_path)
    models = [open_model(str(tmp_path))]
    assert choose_precision("auto", models, has_fp16=True, has_bf16=False) == on_t4
    assert choose_precision("auto", models, has_fp16=True, has_bf16=True) == "bf16"
    assert choose_precision("auto", models, has_fp16=True, has_bf16=False, unfit=["fp16"]) == "fp32"
    assert choose_precision("auto", models, has_fp16=False, has_bf16=False) == "fp32"
    assert choose_precision("fp16", models, has_fp16=True, has_bf16=False) == "fp16"
    engine_dtype = "float32" if on_t4 == "fp32" else "float16"
    assert choose_engine_dtype("auto", str(tmp_path), {}, on_gpu=True, has_bf16=False) == engine_dtype
    assert choose_engine_dtype("auto", str(tmp_path), {}, on_gpu=True, has_bf16=True) == "auto"
