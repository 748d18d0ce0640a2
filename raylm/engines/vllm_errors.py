"""Creates and recognizes exceptions that vLLM doesn't export."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raylm.errors import (
    EngineLoraError,
    EngineMemoryError,
    EngineStartError,
    ModelError,
    RaylmError,
    explain_non_finite,
    first_line,
)

USE_TRANSFORMERS = "Set backend=transformers, and remove any settings that need vLLM."
_ENGINE_ERROR = re.compile(r"^\((?:EngineCore|Worker)[^)]*\) ERROR [^\]]*\] ([\w.]*(?:Error|Exception)\b.*)$", re.M)


def make_validation_error(message: str, parameter: str | None = None) -> Exception:
    """Returns an exception that vLLM's routes turn into a 400 response in their API's error format.

    Args:
        parameter: Name of the invalid request field.
    """
    from vllm.exceptions import VLLMValidationError

    return VLLMValidationError(message, parameter=parameter)


def is_invalid_request(error: BaseException) -> bool:
    """Returns whether vLLM rejected a single request and is still running. Not all such errors are ValueErrors."""
    from vllm.exceptions import VLLMClientError

    return isinstance(error, ValueError | VLLMClientError)


def is_about_nan_logits(error: BaseException) -> bool:
    """Returns whether VLLM_RAISE_ON_LOGIT_NANS stopped an engine. `load_engine` sets it for fp16."""
    return "NaNs detected in logits" in str(error)


def is_engine_dead(error: BaseException) -> bool:
    """Returns whether a call failed because the engine process died, rather than because of its arguments."""
    from vllm.v1.engine.exceptions import EngineDeadError

    return isinstance(error, EngineDeadError)


def find_start_error() -> str:
    """Returns the first error that the engine's processes logged, if any. vLLM only raises "See root cause above"."""
    match = _ENGINE_ERROR.search(read_engine_output(1))
    return match[1].strip() if match else ""


def explain_start_error(model: str, reason: str) -> ModelError:
    """Returns the error for an engine that didn't start. Only vLLM's message tells the reasons apart."""
    if "support LoRA" in reason:
        return EngineLoraError(model, f"vLLM cannot load it: {reason}")
    if re.search("(?i)memory|bad_alloc|alloc_failed", reason):
        problem, separator, advice = reason.partition(" Try ")
        return EngineMemoryError(model, f"vLLM cannot load it: {problem}", f"{separator}{advice}".lstrip())
    return ModelError(model, f"vLLM cannot load it: {reason}")


@contextmanager
def explain_offline_start(model: str) -> Iterator[None]:
    """Turns an offline engine's failure to start into EngineStartError, unless memory or a setting is at fault."""
    try:
        yield
    except Exception as error:  # each architecture fails in its own way
        if is_about_nan_logits(error):
            raise explain_non_finite(model, "fp16", "precision=fp32") from None
        reason = f"{type(error).__name__}: {first_line(error)}"
        explained = error if isinstance(error, RaylmError) else explain_start_error(model, reason)
        if isinstance(explained, EngineMemoryError) or not isinstance(explained, ModelError):
            raise explained from None
        raise EngineStartError(explained.where, explained.problem, explained.remedy or USE_TRANSFORMERS) from error


def read_engine_output(descriptor: int) -> str:
    """Returns what this process and the engine's have written to stdout (1) or stderr (2), if that's a file."""
    stream = Path(f"/proc/self/fd/{descriptor}")
    return stream.read_text(errors="replace") if stream.is_file() else ""
