"""A server whose replica runs on another node than the program that deploys it."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import Hosts
from tests.cluster.support import NO_DASHBOARD
from tests.tiny import build_tiny_model

ASK = """
import json, urllib.request as web
body = json.dumps({"model": "m", "prompt": "hello", "max_tokens": 4}).encode()
request = web.Request("http://10.77.0.1:8000/v1/completions", body, {"Content-Type": "application/json"})
print(web.urlopen(request, timeout=120).read().decode())
"""


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_a_replica_on_another_node_responds(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    two = hosts(2)
    shutil.copytree(build_tiny_model(tmp_path / "model", hidden_size=128), two.shared / "model")
    two.start_ray(0, 2, options=NO_DASHBOARD)
    options = ["name=m", "host=0.0.0.0", "kv_cache_gib=0.1", "start_timeout_s=900"]
    two.run("h1", "cp", "-r", "/mnt/model", "/root/own")
    code, output = two.run("h1", "raylm", "deploy", "/root/own", *options, timeout_s=1200)
    assert code == 2, output
    assert "/root/own" in output
    assert "there is no such file or folder" in output
    code, output = two.run("h1", "raylm", "deploy", "/mnt/model", *options, timeout_s=1200)
    assert code == 0, output
    code, output = two.run("h1", "python", "-c", ASK)
    assert code == 0, output
    assert json.loads(output)["usage"]["completion_tokens"] == 4
    for host in ("h1", "h2"):  # HAProxy's admin socket is inside
        modes = two.run(host, "sh", "-c", "stat -c %a /tmp/raylm-serve-*")[1]
        assert set(modes.split()) == {"700"}
