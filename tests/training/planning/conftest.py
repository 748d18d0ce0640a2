"""A model that's large enough to fill a GPU, and quick to trace."""

import pytest

from tests.support.machines import MODELS, describe_run
from tests.training.planning.support import Describe


@pytest.fixture(scope="session")
def describe(tmp_path_factory: pytest.TempPathFactory) -> Describe:
    """Describes runs on four blocks of Llama 8B: 0.9 billion parameters. That's 1.7 GiB for LoRA, and 13.5 GiB for full
    fine-tuning."""
    folder = tmp_path_factory.mktemp("model")
    model = MODELS["Llama 8B"] | {"num_hidden_layers": 4, "vocab_size": 4096}
    return lambda *settings: describe_run(model, folder, *settings)
