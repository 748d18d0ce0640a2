"""One folder and one Ray for all commands of the page, so that a command can use the results of earlier ones."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.lmflow.folder import build_folder
from tests.e2e.lmflow.shell import Shell


@pytest.fixture(scope="session")
def lmflow_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("lmflow")
    build_folder(folder)
    return folder


@pytest.fixture(scope="session")
def shared_shell() -> Shell:
    return Shell()


@pytest.fixture
def shell(
    shared_shell: Shell, command: str, lmflow_folder: Path, ray_cluster: object, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Shell]:
    """Changes to the folder. Fails a test that does not run the command that it covers."""
    monkeypatch.chdir(lmflow_folder)
    shared_shell.requested.clear()
    yield shared_shell
    assert command in shared_shell.requested
