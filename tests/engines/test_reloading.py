"""A weight that vLLM has not taken in an update is an error. tests/integration/test_online.py has real engines."""

import pytest
import torch
from torch import nn

from raylm.errors import ModelError

pytestmark = pytest.mark.slow  # the import of vLLM's layers


@pytest.mark.parametrize("copied", [None, "embedding.weight", "experts.up", "norm.weight"])
def test_a_weight_that_is_copied_without_its_loader_is_named(copied: str | None) -> None:
    """The tied output layer and the buffer are never loaded, and need not be."""
    from vllm.model_executor.model_loader.reload import initialize_layerwise_reload, record_metadata_for_reloading

    from raylm.engines.reloading import check_reloaded

    model = nn.Module()
    model.head = nn.Linear(2, 3, bias=False)
    model.embedding = nn.Embedding(3, 2)
    model.head.weight = model.embedding.weight
    model.embedding.register_buffer("scale", torch.ones(1), persistent=False)
    model.experts = nn.ParameterDict({"up": torch.ones(2), "down": torch.ones(2)})
    model.norm = nn.RMSNorm(2)
    record_metadata_for_reloading(model)
    initialize_layerwise_reload(model)
    for name in ("embedding.weight", "experts.up", "experts.down", "norm.weight"):
        weight = model.get_parameter(name)
        if name == copied:
            weight.data.copy_(torch.zeros(weight.shape))
        else:
            weight.weight_loader(weight, torch.zeros(weight.shape))  # type: ignore[attr-defined]
    if copied is None:
        check_reloaded(model)
    else:
        with pytest.raises(ModelError, match=f"1 of its weights, such as {copied}"):
            check_reloaded(model)
