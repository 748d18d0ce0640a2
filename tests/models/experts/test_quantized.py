"""Experts in 4 bits have the values of bitsandbytes, and the gradients of plain PEFT on the dequantized base."""

import copy
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from bitsandbytes.functional import quantize_4bit
from peft import get_peft_model
from torch import Tensor, nn
from transformers import AutoModelForCausalLM

from raylm.data.batching.batch import collate
from raylm.models.experts import quantized
from raylm.models.experts.quantized import Nf4Matrices
from raylm.models.load import build_meta_model, load_model
from raylm.models.nf4 import count_original_elements, report_unquantized_weights
from raylm.models.structure import get_decoder_blocks
from raylm.utils.device import autocast
from raylm.utils.dtypes import DTYPES
from tests.models.bnb_reference import dequantize
from tests.support.families import EXPERTS, FAMILIES, build_config, build_random_model
from tests.trainer.support import CPU, load_module, make_config

SEQUENCES = [np.arange(3, 24, dtype=np.int32), np.arange(60, 49, -1, dtype=np.int32)]
INTEGRATION = pytest.mark.integration


def round_to_nf4(stack: Tensor) -> Tensor:
    """stack: (experts, out_features, in_features)."""
    flat = [dequantize(*quantize_4bit(matrix.reshape(1, -1).float(), quant_type="nf4")) for matrix in stack]
    return torch.stack(flat).view(stack.shape)


def make_matrices(stack: Tensor, **options: Any) -> Nf4Matrices:
    matrices = Nf4Matrices(nn.Parameter(stack.clone(), requires_grad=False), **{"is_transposed": False, **options})
    matrices.quantize(CPU)
    return matrices


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("shape", [(3, 16, 128), (3, 10, 9)], ids=["whole blocks", "a partial block"])
def test_each_expert_has_the_values_of_bitsandbytes(shape: tuple[int, ...], is_transposed: bool) -> None:
    stack = torch.randn(shape).bfloat16()
    matrices = make_matrices(stack.mT.contiguous() if is_transposed else stack, is_transposed=is_transposed)
    values = matrices.dequantize(slice(None), torch.float32)
    torch.testing.assert_close(values, round_to_nf4(stack), rtol=1e-6, atol=0)
    assert (values - stack).abs().max() > 0.05
    assert sum(count_original_elements(matrices).values()) == stack.numel()


def test_a_weight_takes_4_25_bits() -> None:
    stack = torch.randn(2, 8, 64).bfloat16()
    assert 8 * sum(part.nbytes for part in make_matrices(stack).parameters()) == 4.25 * stack.numel()


def test_the_experts_of_other_ranks_are_not_quantized(monkeypatch: pytest.MonkeyPatch) -> None:
    stack = torch.randn(5, 8, 8)
    expected = round_to_nf4(stack[3:])
    inputs = []
    quantize = torch.ops.bitsandbytes.quantize_4bit
    monkeypatch.setattr(torch.ops.bitsandbytes, "quantize_4bit", lambda *call: inputs.append(call) or quantize(*call))
    matrices = make_matrices(stack, kept_experts=slice(3, 6))
    assert len(inputs) == 2
    torch.testing.assert_close(matrices.dequantize(slice(3, 5), torch.float32), expected)


@pytest.mark.parametrize(("limit", "expected_parts"), [(7 * 90, [7]), (2 * 90, [2, 2, 1]), (1, [1] * 4)])
def test_each_pass_dequantizes_a_few_experts_at_a_time(
    limit: int, expected_parts: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parts without rows are skipped. The last part is shorter than the others."""
    monkeypatch.setattr(quantized, "MAX_DEQUANTIZED_ELEMENTS", limit)
    stack = torch.randn(7, 10, 9)
    matrices = make_matrices(stack)
    parts = []

    def dequantize(experts: slice, dtype: torch.dtype) -> Tensor:
        parts.append(len(stack[experts]))
        return Nf4Matrices.dequantize(matrices, experts, dtype)

    monkeypatch.setattr(matrices, "dequantize", dequantize)
    counts = torch.tensor([3, 1, 0, 0, 0, 4, 2])
    rows = torch.randn(10, 9, requires_grad=True)
    product = matrices(rows, counts.cumsum(0).int())
    assert parts == expected_parts
    expected = torch.einsum("ri,roi->ro", rows, round_to_nf4(stack).repeat_interleave(counts, 0))
    torch.testing.assert_close(product, expected)
    gradient = torch.randn(10, 10)
    torch.testing.assert_close(*(torch.autograd.grad(result, rows, gradient) for result in (product, expected)))
    assert parts == 2 * expected_parts


@pytest.fixture
def find_model(published: Callable[[str], Path], tmp_path: Path) -> Callable[[str], Path]:
    """The matrices of `gpt_oss` end with a partial block."""

    def find(family: str) -> Path:
        if family not in ("gpt_oss", "llama4_text"):
            return published(family)
        sizes = {"hidden_size": 24, "intermediate_size": 20, "initializer_range": 0.1}
        model = build_random_model(family, FAMILIES[family].settings | sizes, "eager")
        for name, parameter in model.named_parameters():
            if name.endswith("proj_bias"):
                parameter.data.normal_(std=0.1)
        model.save_pretrained(tmp_path / family)
        return tmp_path / family

    return find


def dequantize_into(plain: nn.Module, model: nn.Module) -> None:
    """Gives a model without adapters the values of the 4-bit weights of `model`. Rounds the experts itself."""
    for name, module in model.named_modules():
        if hasattr(module, "quant_state"):
            weight = dequantize(module.weight.data, module.quant_state)
            plain.get_submodule(name.removesuffix(".base_layer")).weight.data = weight
    for name, stack in plain.named_parameters():
        if ".experts." in name and stack.ndim == 3:
            is_transposed = plain.config.model_type in ("gpt_oss", "llama4_text")
            stack.data = round_to_nf4(stack.data.mT).mT.contiguous() if is_transposed else round_to_nf4(stack.data)


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("gpt_oss", []),
        ("llama4_text", []),
        ("qwen3_moe", ["lora.expert_rank=2"]),
        pytest.param("qwen3_moe", [], marks=INTEGRATION),
        pytest.param("gpt_oss", ["lora.expert_rank=2", "training.gradient_checkpointing=true"], marks=INTEGRATION),
        pytest.param("gemma4_moe", [], marks=INTEGRATION),
        pytest.param(
            "gemma4_moe", ["lora.expert_rank=2", "training.gradient_checkpointing=offload"], marks=INTEGRATION
        ),
        pytest.param("glm4_moe", ["lora.expert_rank=2"], marks=INTEGRATION),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:The following .* keys did not match")
def test_gradients_are_those_of_peft_on_the_dequantized_base(
    family: str, settings: list[str], find_model: Callable[[str], Path], tmp_path: Path
) -> None:
    config = make_config(find_model(family), tmp_path, "training.method=qlora", "lora.rank=4", *settings)
    module = load_module(config, CPU, "fp32").train()
    torch.manual_seed(0)
    for _, parameter in module.named_trainable_parameters():
        parameter.data.normal_(std=0.05)
    module(collate(SEQUENCES, [np.ones(len(ids), bool) for ids in SEQUENCES]))[0].backward()

    plain = load_model(config.model, CPU, attn_implementation="eager")
    dequantize_into(plain, module.model.get_base_model())
    reference = get_peft_model(plain, copy.deepcopy(module.model.peft_config["default"]))
    trained = dict(module.named_trainable_parameters())
    assert not reference.load_state_dict(trained, strict=False).unexpected_keys
    for ids in SEQUENCES:
        tokens = torch.from_numpy(ids).long()
        logits = reference(input_ids=tokens[None], use_cache=False).logits[0]
        nn.functional.cross_entropy(logits[:-1], tokens[1:], reduction="sum").backward()
    for name, parameter in trained.items():
        expected = reference.get_parameter(name).grad
        assert (parameter.grad - expected).norm() < 1e-5 * expected.norm(), name


@pytest.mark.parametrize(("family", "precision"), [("gpt_oss", "bf16"), ("gpt_oss", "fp16"), ("llama4_text", "bf16")])
def test_products_have_the_type_of_the_step(
    family: str, precision: str, find_model: Callable[[str], Path], tmp_path: Path
) -> None:
    module = load_module(make_config(find_model(family), tmp_path, "training.method=qlora"), CPU, precision)
    dtypes = []
    for part in module.modules():
        if isinstance(part, Nf4Matrices):
            part.register_forward_hook(lambda _, inputs, output: dtypes.append(output.dtype))
    with autocast(precision, CPU):
        loss = module(collate(SEQUENCES[:1], [np.ones(len(SEQUENCES[0]), bool)]))[0]
    loss.backward()
    assert dtypes == [DTYPES[precision]] * 4
    assert all(parameter.grad.isfinite().all() for _, parameter in module.named_trainable_parameters())


def test_routers_are_not_quantized_and_counts_do_not_change(published: Callable[[str], Path], tmp_path: Path) -> None:
    """The router of Gemma 4 has a linear module."""
    configs = [make_config(published("gemma4_moe"), tmp_path, f"training.method={name}") for name in ("qlora", "lora")]
    qlora, lora = (load_module(config, CPU, "bf16") for config in configs)
    block = get_decoder_blocks(qlora.model)[0]
    assert block.router.proj.weight.dtype == torch.bfloat16
    assert block.experts.down_proj.weight.dtype == block.mlp.down_proj.weight.dtype == torch.uint8
    assert sum(count_original_elements(qlora).values()) == sum(weight.numel() for weight in lora.parameters())
    assert qlora.count_flops(tokens=9, loss_tokens=5) == lora.count_flops(tokens=9, loss_tokens=5)


def test_weights_that_stay_unquantized_are_reported(
    published: Callable[[str], Path], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with torch.device("meta"):
        unknown_experts = AutoModelForCausalLM.from_config(build_config("jetmoe", EXPERTS))
    with caplog.at_level(logging.INFO, "raylm"):
        report_unquantized_weights(build_meta_model(make_config(published("qwen3_moe"), tmp_path).model))
        report_unquantized_weights(unknown_experts)
    known, unknown = caplog.records
    assert (known.levelname, unknown.levelname) == ("INFO", "WARNING")
    assert "model.embed_tokens.weight (20,480), lm_head.weight (20,480), model.layers.*.mlp.gate" in known.getMessage()
    assert "The largest: model.layers.*." in unknown.getMessage()
