"""vLLM's reasons for not starting become error types."""

import pytest

from raylm.engines.vllm_errors import explain_start_error
from raylm.errors import EngineLoraError, EngineMemoryError, ModelError


@pytest.mark.parametrize(
    ("reason", "kind", "remedy"),
    [
        ("MambaForCausalLM does not support LoRA yet.", EngineLoraError, ""),
        ("No available memory for the cache blocks. Try a higher limit.", EngineMemoryError, "Try a higher limit."),
        ("max_model_len is too high. Try a lower one.", ModelError, ""),
    ],
)
def test_the_reason_decides_the_type(reason: str, kind: type[ModelError], remedy: str) -> None:
    error = explain_start_error("m", reason)
    assert (type(error), error.remedy) == (kind, remedy)
    assert str(error).endswith(reason)
