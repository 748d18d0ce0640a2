"""Serves GGUF files on machines without vLLM, using llama.cpp's server from the xllamacpp package."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from raylm.errors import ModelError, suggest_extra


def needs_llama_cpp(model: str) -> bool:
    """Returns whether the model is a GGUF file and vLLM is not installed.

    Raises:
        ModelError: llama.cpp is missing too.
    """
    if not model.endswith(".gguf") or find_spec("vllm"):
        return False
    if find_spec("xllamacpp") is None:
        raise ModelError(model, "needs llama.cpp or vLLM.", suggest_extra("llamacpp"))
    return True


@contextmanager
def serve_gguf(file: Path, *, context: int = 0, num_threads: int = 0) -> Iterator[str]:
    """Serves a GGUF file on the loopback interface and yields the URL of this OpenAI-compatible server.

    Args:
        context: Maximum number of tokens of a prompt and its completion; 0 for the model's maximum.
        num_threads: 0 for one per core.
    """
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path = str(file)
    params.n_ctx = context
    params.n_parallel = 1
    params.warmup = False
    params.verbosity = -1
    if num_threads:
        params.cpuparams.n_threads = num_threads
    server = xllamacpp.Server(params)  # ends with the last reference to it
    yield server.listening_address
    del server
