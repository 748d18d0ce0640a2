"""Sending results to W&B leaves a run in the state that training gave it."""

import gzip
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.uploader import send_metrics
from raylm.runs.trackers.wandb import WandbEntry
from tests.runs.trackers.support import make_run, recorded, take_steps, wait_for
from tests.support.http_server import serve_http

pytestmark = [pytest.mark.usefixtures("own_trackers"), pytest.mark.integration]

SEND_VERDICT = """
import sys
from pathlib import Path
from raylm.config.metrics import MetricsConfig
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.wandb import WandbEntry

WandbEntry(MetricsConfig(), RunDir(Path(sys.argv[1])), sys.argv[2], None).add_results({"evaluate/verdict": "better"}, 2)
"""
_PROJECT = {"id": "p", "name": "raylm", "entity": {"id": "e", "name": "me"}}
_COUNTS = {"logLineCount": 0, "historyLineCount": 0, "eventsLineCount": 0}
_STARTED = {"summaryMetrics": "{}", "historyTail": "[]", "eventsTail": "[]", "config": "{}", "wandbConfig": '{"t": {}}'}


@pytest.fixture
def states(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Runs a minimal W&B server, and yields the states that its only run goes through."""
    states: list[str] = []

    class Server(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            request = json.loads(gzip.decompress(body) if self.headers["Content-Encoding"] == "gzip" else body)
            if request.get("complete"):
                states.append("failed" if request["exitcode"] else "finished")
            name = (request.get("variables") or {}).get("name")
            run = {"id": "r", "name": name, "project": _PROJECT, **_COUNTS, **_STARTED}
            data = {"viewer": {"id": "u", "entity": "me"}, "upsertBucket": {"bucket": run}}
            data["createRunFiles"] = {"runID": "r", "uploadHeaders": [], "files": []}
            data["model"] = _PROJECT | {"bucket": run if states else None}
            if "upsertBucket" in request.get("query", "") and states[-1:] != ["running"]:
                states.append("running")
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"data": data}).encode())

        def log_message(self, *_: object) -> None:
            pass

    with serve_http(Server) as url:
        monkeypatch.setenv("WANDB_BASE_URL", url)
        monkeypatch.setenv("WANDB_API_KEY", "0" * 40)
        yield states


@pytest.mark.parametrize("state", ["finished", "failed"])
def test_a_run_that_has_ended_ends_again(state: str, states: list[str], tmp_path: Path) -> None:
    config = make_run(tmp_path, "metrics.report_to=[wandb]")
    with send_metrics(config, tmp_path) as set_status:
        take_steps(tmp_path, 0, 2)
        set_status(state)
    entry = WandbEntry(config.metrics, RunDir(tmp_path), recorded(tmp_path, "wandb")["run_id"], None)
    entry.add_results({"evaluate/verdict": "better"}, 2)
    assert states == ["running", state, "running", state]


def test_a_run_that_training_has_not_closed_is_left_open(states: list[str], tmp_path: Path) -> None:
    """Here, a resumed attempt is still training."""
    config = make_run(tmp_path, "metrics.report_to=[wandb]")
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 2)
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 2, 3)
        wait_for(lambda: recorded(tmp_path, "wandb")["sent"]["train/loss"] == 3)
        run_id = recorded(tmp_path, "wandb")["run_id"]
        environment = {name: value for name, value in os.environ.items() if name != "WANDB_SERVICE"}
        subprocess.run([sys.executable, "-c", SEND_VERDICT, str(tmp_path), run_id], env=environment, check=True)
        assert states == ["running", "finished", "running"]
    assert states == ["running", "finished", "running", "finished"]
