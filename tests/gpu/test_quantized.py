"""Generating with 4-bit weights, whose GPU kernels keep buffers for each CUDA stream.

Run by `make test-gpu`. This test has never run on a GPU.
"""

from pathlib import Path

import pytest

import raylm
from tests.support.quantized import write_quantized
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(900)]


def test_a_4_bit_model_generates(tmp_path: Path) -> None:
    """The layers are wide enough for the Marlin kernel, and each prompt is too long for a CUDA graph."""
    model = build_tiny_model(tmp_path / "model", hidden_size=256, intermediate_size=512, max_position_embeddings=4096)
    folder = write_quantized(model, tmp_path / "int4", "int4")
    prompts = [f"{digit} " * 1100 for digit in range(4)]
    result = raylm.generate({"model": str(folder), "prompts": prompts}, backend="vllm", use_gpu=True, max_tokens=8)
    assert not result.failed
    assert len(result.completions) == len(prompts)
    assert result.completion_tokens >= len(prompts)
