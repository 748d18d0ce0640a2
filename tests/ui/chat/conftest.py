"""Two scripted servers, and a `raylm ui` to which both are attached."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.ui.app import create_app
from tests.ui.chat.support import ScriptedServer, make_cards, run_scripted_server


@pytest.fixture(scope="module")
def scripted_servers() -> Iterator[list[ScriptedServer]]:
    with run_scripted_server() as first, run_scripted_server() as second:
        yield [first, second]


@pytest.fixture
def first(scripted_servers: list[ScriptedServer]) -> ScriptedServer:
    scripted_servers[0].reset()
    scripted_servers[0].cards = make_cards("small", "org/small")
    return scripted_servers[0]


@pytest.fixture
def second(scripted_servers: list[ScriptedServer]) -> ScriptedServer:
    scripted_servers[1].reset()
    scripted_servers[1].cards = make_cards("large", "org/large")
    return scripted_servers[1]


@pytest.fixture
def app(first: ScriptedServer, second: ScriptedServer, tmp_path: Path) -> FastAPI:
    """The folder of its runs is `tmp_path / "runs"`."""
    (tmp_path / "runs").mkdir()
    return create_app(UiConfig(folder=str(tmp_path / "runs"), servers=(first.url, f"{second.url}/v1/")))


@pytest.fixture
def client(app: FastAPI) -> TestClient:
    return TestClient(app)
