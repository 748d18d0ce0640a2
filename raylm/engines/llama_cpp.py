"""Serves GGUF files for `raylm chat`, using llama.cpp's server from the xllamacpp package."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raylm.errors import ModelError, suggest_extra
from raylm.models.files.folder import refuse_lfs_pointers


@contextmanager
def serve_gguf(file: Path, *, context: int = 0, num_threads: int = 0) -> Iterator[str]:
    """Serves a GGUF file on the loopback interface and yields the URL of this OpenAI-compatible server.

    Args:
        context: Maximum number of tokens of a prompt and its completion; 0 for the model's maximum.
        num_threads: 0 for one per core.

    Raises:
        ModelError: llama.cpp isn't installed, or can't load the file.
    """
    if not file.is_file():
        raise ModelError(str(file), "there is no such file.", "Use the path of a GGUF file on this machine.")
    refuse_lfs_pointers([file])
    try:
        import xllamacpp
    except ModuleNotFoundError:
        raise ModelError(str(file), "needs llama.cpp.", suggest_extra("llamacpp")) from None

    params = xllamacpp.CommonParams()
    params.model.path = str(file)
    params.n_ctx = context
    params.n_parallel = 1
    params.warmup = False
    params.verbosity = -1
    if num_threads:
        params.cpuparams.n_threads = num_threads
    try:
        server = xllamacpp.Server(params)  # ends with the last reference to it
    except RuntimeError:
        remedy = "Check that the file is complete. Lower max_model_len if memory is short, or upgrade xllamacpp."
        raise ModelError(str(file), "can't be loaded by llama.cpp.", remedy) from None
    yield server.listening_address
    del server
