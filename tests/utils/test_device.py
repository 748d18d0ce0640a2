import torch

from raylm.training.planning.trace import LiveMemoryMode
from raylm.utils.device import measure_peak_flops


def test_measuring_the_peak_speed_holds_only_a_matrix_and_its_square() -> None:
    """No plan counts it. With two factors and their fp32 originals, it was the peak of a small model's GPU run."""
    device = torch.device("meta")
    with LiveMemoryMode([], device) as live:
        measure_peak_flops.__wrapped__("bf16", device)
    assert live.peak == 2 * 8192**2 * torch.bfloat16.itemsize
