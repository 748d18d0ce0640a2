"""Makes and recognizes vLLM's exceptions, which it does not export."""


def make_validation_error(message: str, parameter: str | None = None) -> Exception:
    """Returns an exception to which vLLM's routes respond with status 400, each in the error format of its API.

    parameter: name of the invalid field of the request.
    """
    from vllm.exceptions import VLLMValidationError

    return VLLMValidationError(message, parameter=parameter)


def is_invalid_request(error: BaseException) -> bool:
    """Returns whether vLLM has refused one request and keeps running. Not all of these errors are ValueErrors."""
    from vllm.exceptions import VLLMClientError

    return isinstance(error, ValueError | VLLMClientError)


def is_engine_dead(error: BaseException) -> bool:
    """Returns whether a call has failed because the engine's process has died, whatever the arguments were."""
    from vllm.v1.engine.exceptions import EngineDeadError

    return isinstance(error, EngineDeadError)
