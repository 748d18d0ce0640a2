"""Sketches of gradients, and their comparison."""

import math

import pytest
import torch

from raylm.objectives.gradients import ComputePath, GradientSketches, compare_sketches, make_probe_batches

NAMES = ["layers.0.weight", "layers.1.weight", "layers.2.weight", "norm.weight"]
GENERATOR = torch.Generator().manual_seed(0)
GRADIENTS = [torch.randn(shape, generator=GENERATOR) for shape in [(4, 50, 30), (4, 50, 30), (4, 50, 30), (70,)]]


def _sketch(index: int = 0, factor: float | torch.Tensor = 1.0) -> torch.Tensor:
    """Returns the sketches of GRADIENTS, of which one is multiplied by a factor."""
    sketches = GradientSketches(NAMES, torch.device("cpu"))
    for name, gradient in zip(NAMES, GRADIENTS, strict=True):
        sketches.add(name, gradient * factor if name == NAMES[index] else gradient, 0)
    return sketches.values


@pytest.mark.parametrize(("factor", "size"), [(2, 0.5), (0.5, 0.5), (0, 1), (-1, 2), (math.nan, math.inf)])
def test_only_the_wrong_gradient_differs(factor: float, size: float) -> None:
    assert compare_sketches(NAMES, _sketch(3, factor), _sketch(), _sketch()).tolist() == pytest.approx([0, 0, 0, size])


def test_wrong_elements_count_although_the_norm_is_right() -> None:
    signs = torch.tensor([1, 1, 1, -1]).view(4, 1, 1)
    assert compare_sketches(NAMES, _sketch(1, signs), _sketch(), _sketch()).max().item() == pytest.approx(1, rel=0.25)


def test_twice_the_effect_of_rounding_is_allowed() -> None:
    assert compare_sketches(NAMES, _sketch(3, 0.7), _sketch(), _sketch(3, 1.2)).max().item() == 0
    assert compare_sketches(NAMES, _sketch(3, 0.5), _sketch(), _sketch(3, 1.2)).max().item() == pytest.approx(
        0.1, abs=1e-4
    )


def test_a_gradient_near_zero_is_measured_against_those_of_other_blocks() -> None:
    expected = _sketch(1, 1e-3)
    assert compare_sketches(NAMES, _sketch(1, -1e-3), expected, expected).max().item() < 0.01
    assert compare_sketches(NAMES, _sketch(3, 0), _sketch(3, 0), _sketch(3, 0)).max().item() == 0


@pytest.mark.parametrize(("max_tokens", "lengths"), [(4096, [23, 136, 52, 40]), (64, [5, 34, 13, 10])])
def test_the_row_is_no_longer_than_those_of_the_run(max_tokens: int, lengths: list[int]) -> None:
    [batch] = make_probe_batches(100, max_tokens, ComputePath(packs_sequences=True), seed=0)
    assert batch.seq_lengths.tolist() == lengths
