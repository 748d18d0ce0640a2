"""Starting and stopping commands. tests/e2e/test_web_page.py runs them with a real model."""

from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.errors import ClusterError, RunDirError
from raylm.models.files.export_record import ExportRecord
from raylm.runs.run_dir import HELD_OUT_FILE, MARKER, RunDir
from raylm.storage.locks import is_locked, lock_file
from raylm.ui.app import create_app
from raylm.ui.commands.worker import claim_gpus
from raylm.ui.fine_tuning.state_folder import lock_state
from tests.support.waiting import wait_until
from tests.ui.api import make_chats, open_api
from tests.ui.commands.support import find_workers, write_exported_run
from tests.ui.folders import write_job, write_run


def test_a_read_only_web_ui_starts_nothing(tmp_path: Path) -> None:
    write_exported_run(tmp_path / "a")
    client = TestClient(create_app(UiConfig(folder=str(tmp_path), read_only=True)))
    for view in ("run?name=a", "chat?run=a", "chat"):
        assert "data-post" not in client.get(f"/views/{view}").raise_for_status().text
    for route in ("commands/chat/start", "commands/export/start", "commands/evaluate/start"):
        assert "read-only" in client.post(f"/{route}?run=a").text
    assert find_workers(tmp_path) == []


@pytest.mark.integration
def test_there_is_one_chat_and_it_ends_with_the_web_ui(tmp_path: Path) -> None:
    write_exported_run(tmp_path / "a")
    write_exported_run(tmp_path / "b")
    with TestClient(create_app(UiConfig(folder=str(tmp_path)))) as client:
        assert "commands/chat/start?run=a" in client.get("/views/chat?run=a").text
        assert find_workers(tmp_path) == []
        chats = []
        for run in "aab":
            client.post(f"/commands/chat/start?run={run}").raise_for_status()
            chats += wait_until(lambda: find_workers(tmp_path), "the chat has a process")
        first, same, other = chats
        assert first == same != other
        wait_until(lambda: "Try again" in client.get("/views/chat").text, "the chat has failed")
        assert client.get("/views/chat").text.count("b/export") >= 2  # in the error and the log
        assert "commands/chat/start?run=a" in client.get("/views/chat?run=a").text
        client.post("/commands/chat/start?run=a")
        assert "Unload" in client.get("/views/runs").text
        client.post("/commands/chat/stop")
        assert find_workers(tmp_path) == []
        assert "Unload" not in client.get("/views/runs").text
        client.post("/commands/chat/start?run=a")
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
            api.http.post("/commands/chat/start?run=a")
            assert "Unload it to let training start" in api.http.get("/views/run?name=b").text
            api.http.post("/commands/chat/stop")
            assert api.client.fine_tuning.jobs.retrieve(job.id).status == "queued"
        api.wait_for(job.id, "running")


@pytest.mark.parametrize("links", [[".raylm-ui"], [".raylm-ui/lock", ".raylm-ui/gpu.lock"]])
def test_locks_follow_no_links(tmp_path: Path, links: list[str]) -> None:
    folder = tmp_path / "runs"
    (tmp_path / ".raylm-ui").mkdir()
    for link in links:
        (folder / link).parent.mkdir(parents=True, exist_ok=True)
        (folder / link).symlink_to(tmp_path / link)
    for lock in (lock_state, claim_gpus):
        with pytest.raises(RunDirError, match="is a link"), lock(folder):
            pass
    assert list((tmp_path / ".raylm-ui").iterdir()) == []


@pytest.mark.parametrize(
    ("objective", "text"),
    [("sft", "commands/evaluate/start"), ("dpo", "commands/evaluate/start"), ("kto", "Only supervised")],
)
def test_evaluate_is_for_supervised_runs(tmp_path: Path, objective: str, text: str) -> None:
    (write_exported_run(tmp_path / "a", {"objective.name": objective}) / HELD_OUT_FILE).touch()
    assert text in TestClient(create_app(UiConfig(folder=str(tmp_path)))).get("/views/run?name=a").text


def test_chat_is_disabled_until_the_model_is_exported(tmp_path: Path) -> None:
    run = RunDir(write_run(tmp_path / "a", [1.0], last_phase="exporting"))
    run.adapter.mkdir()
    (run.adapter / "adapter_config.json").write_text("{}")
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    with lock_file(run.path / MARKER):
        page = client.get("/views/run?name=a").text
        assert "still being exported" in page
        assert "commands/chat/start" not in page
        run.export.mkdir()
        (run.export / "config.json").write_text("{}")
        assert "commands/chat/start" in client.get("/views/run?name=a").text


def test_the_page_says_if_the_export_is_behind(tmp_path: Path) -> None:
    run = RunDir(write_run(tmp_path / "a", [1.0], last_phase="stopped"))
    (run.path / "checkpoints" / "step-00000500").mkdir(parents=True)
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    run.export.mkdir(exist_ok=True)
    ExportRecord(step=10).write(run.export)
    assert "exported at step 10. The last checkpoint is step 500." in client.get("/views/run?name=a").text
    ExportRecord(step=500).write(run.export)
    assert "exported at step" not in client.get("/views/run?name=a").text


@pytest.mark.integration
def test_resuming_stops_the_export(tmp_path: Path) -> None:
    write_run(tmp_path / "mine", [1.0], last_phase="stopped")
    job = write_job(tmp_path)
    job.yaml.write_text((tmp_path / "mine" / "config.yaml").read_text())
    job.append("paused")
    route = f"/v1/fine_tuning/jobs/{job.path.name}"
    with TestClient(create_app(UiConfig(folder=str(tmp_path)))) as client, claim_gpus(tmp_path):  # keeps the job queued
        client.post("/commands/export/start?run=mine").raise_for_status()
        client.post(f"{route}/resume").raise_for_status()
        client.post(f"{route}/cancel").raise_for_status()
        wait_until(lambda: not is_locked(job.lock), "the job has ended")
        assert "commands/export/stop" not in client.get("/views/run?name=mine").text
