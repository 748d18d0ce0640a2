"""Starting a local Ray: its token, its workers' environment, and the retry."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from raylm.cluster.local_ray import _keep_token_private

UV_PROGRAM = """
import sys
from raylm.cluster.connection import connect_to_ray

with connect_to_ray(None, num_cpus=1) as ray:
    assert not ray.get_runtime_context().runtime_env
    print(ray.get(ray.remote(lambda: sys.prefix).remote()))
"""

TOKEN_PROGRAM = """
import os
import subprocess
import sys
from raylm.cluster.connection import connect_to_ray

ASK = "import sys; from ray._raylet import GcsClient; GcsClient(address=sys.argv[1]).internal_kv_get(b'a', timeout=5)"
with connect_to_ray("local", num_cpus=1) as ray:
    assert ray.get(ray.remote(lambda: 7).remote()) == 7
    command = [sys.executable, "-c", ASK, ray.get_runtime_context().gcs_address]
    subprocess.run(command, check=True)
    refused = subprocess.run(command, env={**os.environ, "RAY_AUTH_MODE": "disabled"}, capture_output=True, text=True)
    assert refused.returncode and "token" in refused.stderr, refused.stderr
assert os.environ["RAY_AUTH_MODE"] == "disabled"
"""

RETRY_PROGRAM = """
import psutil
from ray._private.node import Node
from raylm.cluster import connection, local_ray

start = Node.start_ray_processes
first_processes = []

def time_out_once(node):
    Node.start_ray_processes = start
    start(node)
    first_processes.extend(psutil.Process().children())
    raise Exception("timed out")

Node.start_ray_processes = time_out_once
local_ray.read_free_host_bytes = lambda: 10**9
with connection.connect_to_ray(None, num_cpus=4) as ray:
    assert first_processes and not any(process.is_running() for process in first_processes), first_processes
    assert ray.cluster_resources()["object_store_memory"] == 3 * 10**8
    names = [process.name() for process in psutil.Process().children(recursive=True)]
    assert "ray::IDLE" not in names, names
    commands = [" ".join(process.cmdline()) for process in psutil.Process().children()]
    assert not any("log_monitor.py" in command for command in commands), commands
"""


@pytest.mark.parametrize("has_folder", [False, True])
def test_other_users_can_never_read_a_new_token(
    has_folder: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    token = tmp_path / ".ray/auth_token"
    if has_folder:
        token.parent.mkdir(mode=0o755)
    with _keep_token_private():
        token.touch(mode=0o644)
        assert token.parent.stat().st_mode & 0o777 == 0o700
    assert token.stat().st_mode & 0o777 == 0o600


def test_without_a_home_the_token_stays_in_memory(tmp_path: Path) -> None:
    with mock.patch.dict(os.environ, HOME=str(tmp_path / "missing"), clear=True):
        with _keep_token_private():
            token = os.environ["RAY_AUTH_TOKEN"]
        with _keep_token_private():
            assert os.environ["RAY_AUTH_TOKEN"] == token
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("variable", ["RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"])
def test_without_a_home_the_users_token_is_kept(variable: str) -> None:
    variables = {"HOME": os.devnull, variable: "mine"}
    with mock.patch.dict(os.environ, variables, clear=True), _keep_token_private():
        assert os.environ == variables


@pytest.mark.slow
@pytest.mark.usefixtures("ray_dir")
def test_under_uv_run_a_local_ray_uses_the_same_environment(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(UV_PROGRAM)
    uv = shutil.which("uv", path=Path(sys.executable).parent) or "uv"
    command = [uv, "run", "--no-project", "--offline", "--python", sys.executable, "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.stdout.strip() == sys.prefix, done.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("ray_dir")
def test_a_local_ray_needs_a_token_even_if_rays_default_is_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    done = subprocess.run([sys.executable, "-c", TOKEN_PROGRAM], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("ray_dir")
def test_a_retried_start_has_no_spare_processes_and_fits_the_jobs_memory() -> None:
    done = subprocess.run([sys.executable, "-c", RETRY_PROGRAM], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
