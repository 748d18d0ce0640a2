"""Runs vLLM in a child process, which starts much sooner than Ray.

vLLM can't share a process: it reads its environment variables at import, and only gives its memory back by exiting.
Each call has a socket of its own, so calls from several threads run at once, and closing one aborts its requests.

vLLM's `AsyncLLM` is no substitute. On CPUs, or once CUDA is initialized, its process imports vLLM a second time and
runs the user's script again, unless that has a `__main__` guard. It also outlives a parent that's killed.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, Literal

from raylm.config.inference import InferenceConfig
from raylm.engines.vllm_engine import import_vllm
from raylm.engines.vllm_errors import USE_TRANSFORMERS
from raylm.errors import EngineStartError, ModelError, RaylmError
from raylm.inference.backends.protocol import Completion, Refusal, Reply, Request
from raylm.inference.backends.vllm_backend import VllmBackend, start_vllm
from raylm.utils.garbage import freeze_imports

_Method = Literal["load", "switch_model", "generate", "stream"]


class VllmProcess:
    """An `Engine` in a child process, which ends when it's closed or this process dies."""

    def __init__(self, config: InferenceConfig, environment: Mapping[str, str]) -> None:
        """Starts the process with these extra variables, and loads a planned model. Raises RaylmError if that fails."""
        self._model = config.model
        self._keeps_log = False
        self._control, theirs = socket.socketpair()
        self._log = Path(tempfile.mkdtemp(prefix="raylm-vllm-"), "engine.log")
        search_path = os.pathsep.join(map(str, sys.path))
        variables = {**os.environ, **environment, "PYTHONPATH": search_path, "TMPDIR": str(self._log.parent)}
        with theirs, self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(theirs.fileno()), str(self._log.parent)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=variables,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl-C is the caller's to handle
            )
        try:
            list(self._call("load", config))
        except BaseException:
            self.close()
            if self._process.returncode == -signal.SIGILL:
                raise EngineStartError(self._model, "vLLM can't run it on this CPU.", USE_TRANSFORMERS) from None
            raise

    def switch_model(self, config: InferenceConfig) -> None:
        """See `VllmBackend.switch_model`."""
        self._model = config.model
        list(self._call("switch_model", config))

    def generate(self, requests: Sequence[Request]) -> Generator[tuple[int, Completion | Refusal], None, None]:
        """See `Engine.generate`."""
        return self._call("generate", requests)

    def stream(self, request: Request) -> Generator[Reply, None, None]:
        """See `Engine.stream`."""
        return self._call("stream", request)

    def close(self) -> None:
        """Ends the process and its workers, and waits until its memory is free."""
        self._control.close()
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        if not self._keeps_log:
            shutil.rmtree(self._log.parent, ignore_errors=True)

    def _call(self, method: _Method, argument: object) -> Generator[Any, None, None]:
        """Yields the results of one of `_Host`'s methods, or raises its error."""
        ours, theirs = Pipe()
        with ours:
            with theirs, self._explain_death():
                socket.send_fds(self._control, [b"."], [theirs.fileno()])
            with self._explain_death():
                ours.send((method, argument))
            while (reply := self._receive(ours)) is not None:
                if isinstance(reply, Exception):
                    raise reply
                yield reply

    def _receive(self, connection: Connection) -> object:
        with self._explain_death():
            return connection.recv()

    @contextmanager
    def _explain_death(self) -> Iterator[None]:
        try:
            yield
        except (EOFError, OSError):
            self._keeps_log = self._control.fileno() >= 0  # unless `close` has ended it
            remedy = "It may have run out of memory. Run the same command again to continue."
            raise ModelError(self._model, f"its engine died (see {self._log}).", remedy) from None


class _Host:
    """The child's side of `VllmProcess`."""

    def answer(self, connection: Connection) -> None:
        """Sends a call's results, and then None or its error."""
        with connection, suppress(EOFError, OSError):  # the caller has lost interest
            method, argument = connection.recv()
            try:
                with closing(self._run(method, argument)) as results:
                    for result in results:
                        connection.send(result)
            except RaylmError as error:
                connection.send(error)
            except Exception:  # a bug, which may not survive pickling
                connection.send(RuntimeError(f"in vLLM's process:\n{traceback.format_exc()}"))
            else:
                connection.send(None)

    def _run(self, method: _Method, argument: Any) -> Generator[object, None, None]:
        if method == "load":
            with freeze_imports("vllm"):
                import_vllm()
                self._backend = VllmBackend(argument, start_vllm(argument))
        elif method == "switch_model":
            self._backend.switch_model(argument)
        else:
            yield from getattr(self._backend, method)(argument)


def _serve(control: socket.socket, scratch: str) -> None:
    """Answers calls until the parent closes the socket or dies. Then ends this process and vLLM's workers."""
    host = _Host()
    try:
        while descriptors := socket.recv_fds(control, 1, 1)[1]:
            threading.Thread(target=host.answer, args=[Connection(descriptors[0])], daemon=True).start()
        shutil.rmtree(scratch, ignore_errors=True)
    finally:
        os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])), sys.argv[2])
