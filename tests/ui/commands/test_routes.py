"""Starting and stopping commands. tests/e2e/test_web_page.py runs them with a real model."""

from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.errors import ClusterError
from raylm.runs.run_dir import MARKER
from raylm.ui.app import create_app
from raylm.ui.commands.worker import claim_gpus
from raylm.utils.locks import lock_file
from tests.ui.api import make_chats, open_api
from tests.ui.commands.support import find_workers, write_exported_run
from tests.waiting import wait_until


def test_a_read_only_web_ui_starts_nothing(tmp_path: Path) -> None:
    write_exported_run(tmp_path / "a")
    client = TestClient(create_app(UiConfig(folder=str(tmp_path), read_only=True)))
    for view in ("run?name=a", "chat?run=a", "chat"):
        assert "data-post" not in client.get(f"/views/{view}").raise_for_status().text
    for route in ("chat/load", "commands/export/start", "commands/evaluate/start"):
        assert "read-only" in client.post(f"/{route}?run=a").text
    assert find_workers(tmp_path) == []


@pytest.mark.integration
def test_there_is_one_server_and_it_ends_with_the_web_ui(tmp_path: Path) -> None:
    write_exported_run(tmp_path / "a")
    write_exported_run(tmp_path / "b")
    with TestClient(create_app(UiConfig(folder=str(tmp_path)))) as client:
        assert "chat/load?run=a" in client.get("/views/chat?run=a").text
        assert find_workers(tmp_path) == []
        servers = []
        for run in "aab":
            client.post(f"/chat/load?run={run}").raise_for_status()
            servers += wait_until(lambda: find_workers(tmp_path), "the server has a process")
        first, same, other = servers
        assert first == same != other
        wait_until(lambda: "Try again" in client.get("/views/chat").text, "the server has failed")
        assert "b: has no chat template." in client.get("/views/chat").text
        client.post("/chat/load?run=a")
        assert "Unload" in client.get("/views/runs").text
        client.post("/commands/serve/stop")
        assert find_workers(tmp_path) == []
        assert "Unload" not in client.get("/views/runs").text
        client.post("/chat/load?run=a")
    assert find_workers(tmp_path) == []


def test_the_gpu_is_not_taken_from_a_run_or_another_command(tmp_path: Path) -> None:
    with lock_file(tmp_path / "a" / MARKER), pytest.raises(ClusterError, match="by the run a"), claim_gpus(tmp_path):
        pass
    with claim_gpus(tmp_path), pytest.raises(ClusterError, match="Unload"), claim_gpus(tmp_path):
        pass


@pytest.mark.integration
def test_a_job_waits_for_the_gpu(tmp_path: Path, tiny_model_dir: Path) -> None:
    write_exported_run(tmp_path / "a")
    with open_api(tmp_path, tiny_model_dir) as api, api.http:
        with claim_gpus(tmp_path):
            job = api.create(api.upload(make_chats(20)), suffix="b")
            api.http.post("/chat/load?run=a")
            assert "Unload it to let training start" in api.http.get("/views/run?name=b").text
            api.http.post("/commands/serve/stop")
            assert api.client.fine_tuning.jobs.retrieve(job.id).status == "queued"
        api.wait_for(job.id, "running")
