"""Creates and recognizes exceptions that vLLM doesn't export."""

import re
from pathlib import Path

from raylm.errors import EngineLoraError, EngineMemoryError, ModelError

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
    if "memory" in reason.lower():
        problem, separator, advice = reason.partition(" Try ")
        return EngineMemoryError(model, f"vLLM cannot load it: {problem}", f"{separator}{advice}".lstrip())
    return ModelError(model, f"vLLM cannot load it: {reason}")


def read_engine_output(descriptor: int) -> str:
    """Returns what this process and the engine's have written to stdout (1) or stderr (2), if that's a file."""
    stream = Path(f"/proc/self/fd/{descriptor}")
    return stream.read_text(errors="replace") if stream.is_file() else ""
