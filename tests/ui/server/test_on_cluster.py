"""The page as a Serve application on a cluster of `ray start`."""

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from raylm.config.serving import ServeConfig
from raylm.config.ui import UiConfig, load_ui_config
from raylm.errors import ServingError
from raylm.serving.middleware.api_keys import make_single_key
from raylm.ui.server.on_cluster import UiReplica, _use_serve_port
from tests.ports import free_port
from tests.ray_start import HeadNode, head_node
from tests.ui.server.test_run import connect, start_command
from tests.waiting import wait_until

FOREIGN_APPLICATION = """
from ray import serve
from raylm.utils.ray_internals import read_deployment_target

@serve.deployment(ray_actor_options={"num_cpus": 0})
def greet(request):
    return "foreign"

serve.run(greet.bind(), name="foreign")
print("address:", read_deployment_target("raylm-ui", "raylm-ui").init_kwargs["config"].cluster_address)
"""


def test_a_serve_that_the_page_starts_has_the_port_that_servers_expect() -> None:
    assert _use_serve_port(load_ui_config(UiConfig())).port == ServeConfig(model="m").port != UiConfig().port
    assert _use_serve_port(UiConfig(port=8300)).port == 8300


def test_a_replica_refuses_a_missing_folder_and_another_one_of_the_same_name(tmp_path: Path) -> None:
    for folder in (tmp_path / "absent", tmp_path):
        with pytest.raises(ServingError, match="is not visible to Ray's workers"):
            UiReplica(UiConfig(folder=str(folder)), make_single_key("token"), tmp_path.parent.stat().st_ino)


@contextmanager
def run_command(head: HeadNode, log: Path, *settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """Yields the command when it has printed its address, or has ended."""
    environment = {**head.environment, "RAY_ADDRESS": head.address, "TMPDIR": str(log.parent)}
    with log.open("w") as output:
        process = start_command(log.parent / "runs", *settings, stdout=output, stderr=output, env=environment)
    try:
        wait_until(lambda: "The token is in" in log.read_text() or process.poll() is not None, "the page has started")
        yield process
    finally:
        process.kill()
        process.wait()


def read_token(log: Path) -> str:
    match = re.search(r"The token is in (\S+),", log.read_text())
    assert match, log.read_text()
    return Path(match[1]).read_text().strip()


def read_cluster_state(head: HeadNode) -> bytes:
    """Returns all log files of Ray, and what its dashboard knows."""
    files = [
        file for file in Path(head.environment["RAY_TMPDIR"], "ray/session_latest/logs").rglob("*") if file.is_file()
    ]
    assert any("raylm-ui" in file.name for file in files)
    routes = ("serve/applications/", "jobs/", "v0/actors?detail=1", "v0/tasks?detail=1", "v0/runtime_envs?detail=1")
    with connect(head.dashboard_url, head.environment["RAY_AUTH_TOKEN"]) as dashboard:
        responses = [dashboard.get(f"/api/{route}").raise_for_status().content for route in routes]
    assert b"raylm-ui" in responses[0]
    return b"\n".join([*responses, *(file.read_bytes() for file in files)])


@pytest.mark.slow
def test_the_page_is_guarded_next_to_other_applications_and_its_token_is_in_no_log(tmp_path: Path) -> None:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    logs = [tmp_path / f"{name}.log" for name in ("first", "refused", "next")]
    with head_node(num_cpus=0) as head:
        with run_command(head, logs[0], "host=0.0.0.0", f"port={port}"):  # starts Serve, and is killed
            first_token = read_token(logs[0])
            with connect(url, first_token) as client:
                assert client.get("/ui/openapi.json").status_code == 200
            environment = {**head.environment, "RAY_ADDRESS": head.address}
            command = [sys.executable, "-c", FOREIGN_APPLICATION]
            foreign = subprocess.run(command, env=environment, capture_output=True, text=True)
            assert re.search(rf"address: \S+:{head.address.rpartition(':')[2]}", foreign.stdout), foreign.stderr
            with run_command(head, logs[1]) as refused:
                assert refused.returncode == 2
            assert "To run next to it, set app_name and route_prefix" in logs[1].read_text()

        # Serve listens on 0.0.0.0, but this operator has not named a host.
        with run_command(head, logs[2], "max_upload_mib=1") as process:
            token = read_token(logs[2])
            assert f"is shown at {url}/ui/" in logs[2].read_text()
            with connect(url, token) as client, connect(url, first_token) as stranger:
                page = stranger.get("/ui", follow_redirects=True)
                assert (page.status_code, page.url.path) == (200, "/ui/")
                assert stranger.get("/ui/openapi.json").status_code == 401
                assert client.get("/ui/openapi.json", headers={"origin": url}).status_code == 200
                assert client.get("/ui/openapi.json", headers={"origin": "http://127.0.0.1:1"}).status_code == 403
                assert client.get(f"http://127.0.0.2:{port}/ui/").status_code == 403
                assert client.post("/ui/v1/files", files={"file": bytes(2**20 + 1024)}).status_code == 413
            state = read_cluster_state(head)
            process.send_signal(signal.SIGINT)
            assert process.wait() == 0
        wait_until(lambda: httpx.get(f"{url}/ui/", trust_env=False).text == "foreign", "only the other one responds")
    state += b"\n".join(log.read_bytes() for log in logs)
    assert [secret for secret in (first_token, token) if secret.encode() in state] == []
    assert "Traceback" not in logs[2].read_text()
