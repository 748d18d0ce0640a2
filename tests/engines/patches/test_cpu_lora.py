"""vLLM's CPU kernels for batches with several adapters."""

import pytest

from tests.support.vllm_programs import VllmPrograms

MIXED = """
import torch
from vllm.lora.layers import LoRAMapping
from vllm.lora.punica_wrapper.punica_cpu import PunicaWrapperCPU

torch.manual_seed(0)
wrapper = PunicaWrapperCPU(64, max_batches=8, device="cpu")
x, a, b = torch.randn(6, 16), torch.randn(2, 1, 4, 16), torch.randn(2, 1, 16, 4)
rows = (0, 0, 7, 7, 9, 0)  # the adapters 7 and 9 lie in the slots 0 and 1; 0 is the base
wanted = torch.zeros(6, 16)
for row, slot in ((2, 0), (3, 0), (4, 1)):
    wanted[row] = x[row] @ a[slot, 0].T @ b[slot, 0].T

def is_right(is_prefill):
    wrapper.update_metadata(LoRAMapping(rows, rows, is_prefill=is_prefill), [7, 9], 3, 320)
    y = torch.zeros(6, 16)
    wrapper.add_lora_linear(y, x, (a,), (b,), 1.0, (16,))
    return torch.allclose(y, wanted, atol=1e-4)

def scores_prompts():
    # Prompt log-probabilities: four rows of the output layer for one request of three.
    wrapper.update_metadata(LoRAMapping(rows, (0, 0, 0), is_prefill=True), [7, 9], 3, 320)
    y = torch.ones(4, 320)
    try:
        wrapper.add_lora_logits(y, torch.randn(4, 16), torch.zeros(2, 1, 4, 16), torch.zeros(2, 1, 320, 4), 1.0)
    except RuntimeError:
        return False
    return bool((y == 1).all())

print([is_right(True), is_right(False)], scores_prompts())
import raylm.engines.patches.cpu_lora
print([is_right(True), is_right(False)], scores_prompts())
"""


@pytest.fixture(scope="module")
def mixed_batch(vllm: VllmPrograms, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The last two lines of a program that tests vLLM's kernels without and with the corrections: whether they separate
    rows of the base model, and score prompts correctly."""
    return vllm.run(MIXED, tmp_path_factory.mktemp("mixed")).splitlines()[-2:]


def test_base_rows_of_a_mixed_batch_get_no_adapter(mixed_batch: list[str]) -> None:
    assert mixed_batch[1] == "[True, True] True"


def test_vllm_still_needs_the_corrections(mixed_batch: list[str]) -> None:
    """If this test fails, remove that part of raylm/engines/patches/cpu_lora.py."""
    assert mixed_batch[0] == "[False, False] False"
