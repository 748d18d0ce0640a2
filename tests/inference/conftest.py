"""The model for tests of generation."""

from pathlib import Path

import pytest

from tests.support.tiny_model import build_tiny_model


@pytest.fixture(scope="session")
def asked_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tiny model with attention heads of size 32, because vLLM supports no smaller ones on CPUs."""
    return build_tiny_model(tmp_path_factory.mktemp("asked") / "tiny-llama", hidden_size=128)
