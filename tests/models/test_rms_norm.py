import pytest
import torch
from torch.nn import functional

from raylm.models.rms_norm import apply_rms_norm


@pytest.mark.parametrize("is_trained", [False, True])
def test_results_match_pytorchs_in_fp64(is_trained: bool) -> None:
    torch.manual_seed(0)
    row_sizes = torch.tensor([1e-3, 1, 1e3])[:, None, None]
    states = ((torch.randn(1, 3, 4, 24) + 1) * row_sizes).transpose(1, 2).requires_grad_()  # as for heads of queries
    weight = torch.randn(24).requires_grad_(is_trained)
    gradient = torch.randn(1, 4, 3, 24)
    inputs = [states, weight] if is_trained else [states]
    output = apply_rms_norm(states, weight, 1e-5)
    exact = functional.rms_norm(states.double(), [24], weight.double(), 1e-5).float()
    results = [[result, *torch.autograd.grad(result, inputs, gradient)] for result in (output, exact)]
    torch.testing.assert_close(*results, rtol=1e-3, atol=1e-5)
