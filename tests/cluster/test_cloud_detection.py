"""A Ray that raylm or a test starts sends nothing to the clouds' metadata services, or to any other host."""

import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from tests.support import ray_head
from tests.support.http_server import serve_http
from tests.support.waiting import wait_until

HAS_DECIDED = "Usage reporting is disabled"
"""Ray's dashboard logs this once it has detected the cloud."""
LOCAL_RAY = f"""
import os
from pathlib import Path
from raylm.cluster.connection import connect_to_ray
from tests.support.waiting import wait_until

with connect_to_ray("local", num_cpus=1) as ray:
    print(ray.get(ray.remote(lambda: os.environ["HOME"]).remote()))
    [log] = Path(os.environ["TMPDIR"]).glob("ray/session_latest/logs/dashboard.log")
    wait_until(lambda: {HAS_DECIDED!r} in log.read_text(), "the dashboard has started")
"""


@pytest.fixture
def requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bytes]]:
    """Records what new processes send to other hosts, in a proxy that forwards nothing. They get an empty home."""
    recorded = []

    class Proxy(BaseHTTPRequestHandler):
        def parse_request(self) -> bool:
            recorded.append(self.raw_requestline)
            return False

    with serve_http(Proxy) as url:
        for name, value in {"http_proxy": url, "https_proxy": url, "no_proxy": "127.0.0.1,localhost"}.items():
            monkeypatch.setenv(name, value)
            monkeypatch.setenv(name.upper(), value)
        monkeypatch.setenv("HOME", str(tmp_path))
        yield recorded


def skip_test_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts processes as a user would, without tests/startup."""
    folders = os.environ["PYTHONPATH"].split(os.pathsep)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(each for each in folders if not each.endswith("tests/startup")))


@pytest.mark.integration
@pytest.mark.usefixtures("ray_dir")
def test_a_local_ray(requests: list[bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    skip_test_startup(monkeypatch)
    done = subprocess.run([sys.executable, "-c", LOCAL_RAY], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, f"{tmp_path}\n"), done.stderr
    assert requests == []
    assert not (tmp_path / "ray_bootstrap_config.yaml").exists()


@pytest.mark.slow
@pytest.mark.parametrize("starter", ["raylm", "test"])
def test_a_head_node(starter: str, requests: list[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    if starter == "raylm":
        skip_test_startup(monkeypatch)
        monkeypatch.setattr(ray_head, "RAY_START", ["-m", "raylm.cluster.ray_start"])
    with ray_head.head_node(num_cpus=1) as head:
        log = Path(head.environment["RAY_TMPDIR"], "ray/session_latest/logs/dashboard.log")
        wait_until(lambda: HAS_DECIDED in log.read_text(), "the dashboard has started")
    assert requests == []
