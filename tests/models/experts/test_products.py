"""Products of experts follow autocast."""

import copy

import pytest
import torch

from raylm.models.experts.products import multiply_grouped
from raylm.models.precision import select_autocast_matrices
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.utils.device import autocast
from tests.models.experts.support import GroupedProducts
from tests.support.families import BATCH, CPU, FAMILIES, build_random_model


@pytest.mark.parametrize(("precision", "dtype"), [("bf16", torch.bfloat16), ("fp32", torch.float32)])
def test_trained_experts_are_multiplied_in_the_type_of_the_step(precision: str, dtype: torch.dtype) -> None:
    module = LossModule(build_random_model("qwen3_moe", FAMILIES["qwen3_moe"].settings))
    with autocast(precision, CPU), GroupedProducts() as products:
        loss = module(BATCH)[0]
    loss.backward()
    assert products.dtypes == {dtype}
    assert all(weight.grad.any() for name, weight in module.named_parameters() if ".experts." in name)


@pytest.mark.parametrize(
    ("family", "dtype"), [("qwen3_moe", torch.float16), ("gpt_oss", torch.bfloat16), ("qwen3_next", torch.bfloat16)]
)
def test_matrices_in_16_bits_give_the_bits_of_fp32_ones(family: str, dtype: torch.dtype) -> None:
    """Matrices in bf16 are rounded copies. Those in fp16 are as in the files of a model: they have the same values."""
    full = build_random_model(family, FAMILIES[family].settings)
    if dtype == torch.float16:
        full.half().float()
    stored = copy.deepcopy(full)
    matrices = select_autocast_matrices(get_decoder_blocks(stored))
    assert {matrix.ndim for matrix in matrices} == {2, 3}
    for matrix in matrices:
        matrix.requires_grad_(False).data = matrix.data.to(dtype)
    results = []
    for model in (full, stored):
        with autocast("bf16", CPU):
            loss = LossModule(model)(BATCH)[0]
        results.append([loss, *torch.autograd.grad(loss, model.get_input_embeddings().weight)])
    assert all(map(torch.equal, *results))


def test_matrices_of_any_size_have_the_products_and_gradients_of_a_loop() -> None:
    """The kernel refuses rows that are no multiple of 16 bytes. The second group is empty."""
    rows = torch.randn(7, 5, requires_grad=True)
    matrices = torch.randn(3, 5, 3, requires_grad=True)
    product = multiply_grouped(rows, matrices, torch.tensor([4, 4, 7], dtype=torch.int32))
    expected = torch.cat([rows[:4] @ matrices[0], rows[4:] @ matrices[2]])
    torch.testing.assert_close(product, expected)
    gradients = [torch.autograd.grad(output.square().sum(), [rows, matrices]) for output in (product, expected)]
    torch.testing.assert_close(*gradients)
