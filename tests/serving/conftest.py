"""The served model, its adapters, and one server that all test modules share."""

import json
import shutil
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.serving.admission_support import KEYS
from tests.serving.servers import ENGINE, Running, running_server
from tests.support.suites import SharedProcesses


@pytest.fixture
def adapter_root(two_versions: Path, tmp_path: Path) -> Path:
    """A folder with the adapters `one` and `two`."""
    shutil.copytree(two_versions / "v1", tmp_path / "root" / "one")
    shutil.copytree(two_versions / "v2", tmp_path / "root" / "two")
    return tmp_path / "root"


class SharedServer:
    """Starts the server when a test first needs it, and again after a test has stopped it."""

    def __init__(self, model: Path, folders: pytest.TempPathFactory) -> None:
        self._model = model
        self._folders = folders
        self._stack = ExitStack()
        self._running: Running | None = None

    def get(self) -> Running:
        if self._running is None or self._running.process.poll() is not None:
            engine = [f"engine.{key}={json.dumps(value)}" for key, value in ENGINE.items()]
            folder = self._folders.mktemp("server")
            (folder / "keys.yaml").write_text(KEYS)
            settings = ["dtype=float32", f"api_key_file={folder / 'keys.yaml'}", *engine]
            server = running_server(self._model, folder, settings)
            self._running = self._stack.enter_context(server)
        return self._running

    def close(self) -> None:
        self._stack.close()


@pytest.fixture(scope="module")
def shared_server(
    shared_processes: SharedProcesses, served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory
) -> SharedServer:
    return shared_processes.get("shared_server", lambda: closing(SharedServer(served_model_dir, tmp_path_factory)))


@pytest.fixture
def server(shared_server: SharedServer) -> Running:
    """The shared server behind HAProxy. test_server.py stops it at its end, so other modules that use it should
    come first in alphabetical order."""
    return shared_server.get()
