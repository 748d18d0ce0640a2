"""vLLM's reasons for not starting become error types."""

import pytest

from raylm.engines.vllm_errors import explain_offline_start, explain_start_error
from raylm.errors import ConfigError, EngineLoraError, EngineMemoryError, EngineStartError, ModelError, RaylmError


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


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (RuntimeError("Unsupported CPU attention configuration: head_dim=8"), EngineStartError),
        (KeyError("layers.0.gate.weight"), EngineStartError),
        (EngineLoraError("m", "has no LoRA."), EngineStartError),
        (MemoryError(), EngineMemoryError),
        (RuntimeError("std::bad_alloc"), EngineMemoryError),
        (EngineMemoryError("m", "doesn't fit."), EngineMemoryError),
        (ConfigError("engine.typo", "is unknown."), ConfigError),
        (RuntimeError("NaNs detected in logits"), ModelError),
    ],
)
def test_memory_and_settings_are_no_reason_to_try_transformers(error: Exception, kind: type[RaylmError]) -> None:
    with pytest.raises(kind) as raised, explain_offline_start("m"):
        raise error
    assert type(raised.value) is kind
