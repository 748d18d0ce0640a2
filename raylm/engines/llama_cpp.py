"""llama.cpp's own server, from the package xllamacpp. It answers GGUF files on machines without vLLM."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from raylm.errors import ModelError


def needs_llama_cpp(model: str) -> bool:
    """Whether llama.cpp has to answer, because the model is a GGUF file and vLLM is not installed. Raises ModelError if
    llama.cpp is not installed either."""
    if not model.endswith(".gguf") or find_spec("vllm"):
        return False
    if find_spec("xllamacpp") is None:
        raise ModelError(model, "needs llama.cpp or vLLM.", "Run: pip install 'raylm[llamacpp]'")
    return True


@contextmanager
def serve_gguf(file: Path, *, context: int = 0, num_threads: int = 0) -> Iterator[str]:
    """Serves a GGUF file on the loopback interface and yields the address, which has OpenAI's routes.

    context: maximum number of tokens of a prompt and its answer; 0: the model's maximum. num_threads: 0: one per core.
    """
    import xllamacpp

    settings = xllamacpp.CommonParams()
    settings.model.path = str(file)
    settings.n_ctx = context
    settings.n_parallel = 1
    settings.warmup = False
    settings.verbosity = -1
    if num_threads:
        settings.cpuparams.n_threads = num_threads
    server = xllamacpp.Server(settings)  # ends with the last reference to it
    yield server.listening_address
    del server
