"""A local Ray that ends before its session."""

import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from ray._private.utils import check_version_info

from raylm.cluster.connection import check_address, connect_to_ray
from raylm.cluster.discovery import make_connection_error
from raylm.data.stages import as_stage, from_values, place_work, stream_values
from raylm.errors import ClusterError
from tests.support.ports import free_port

PROGRAM = """
import os
import signal
import time
import psutil
from raylm.cluster import connection

connection._GRACE_S = 1
signal.signal(signal.SIGTERM, lambda *_: None)
with connection.connect_to_ray(None, num_cpus=1) as ray:
    os.killpg(0, signal.SIGTERM)
    time.sleep(2)
    print("Ray has ended" if connection.has_died(ray.get_runtime_context().gcs_address) else "Ray runs", flush=True)
    ray.shutdown()
    time.sleep(3)
print("continues", flush=True)
first = connection.connect_to_ray(None, num_cpus=1)
first.__enter__()
with connection.connect_to_ray(None, num_cpus=1):
    first.__exit__(None, None, None)  # Ray stays up for the other block
    next(child for child in psutil.Process().children(recursive=True) if "gcs_server" in child.name()).kill()
    time.sleep(30)
"""


@pytest.mark.slow
def test_a_process_ends_after_its_ray_has_died_but_not_after_a_shutdown() -> None:
    """Ray does not get a signal that is sent to the process group, for example by `timeout`."""
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, process_group=0)
    assert done.stdout == "Ray runs\ncontinues\n", done.stderr
    assert done.returncode == 128 + signal.SIGTERM, done.stderr
    assert "the local Ray instance exited" in done.stderr


NOTEBOOK = """
import sys
from functools import partial
import pytest
import ray.data
import raylm
from raylm.errors import ClusterError

port, model = sys.argv[1:]
ray.init(f"ray://127.0.0.1:{port}")
data = [{"prompt": "a", "response": "b"}] * 4
for call in (
    partial(raylm.train, model, data=data),
    partial(raylm.plan, model, data=data),
    partial(raylm.sweep, model, data=data, space={"learning_rate": [0.1, 0.2]}, search="grid"),
    partial(raylm.generate, model, data=data),
    partial(raylm.evaluate, model, data=data),
    partial(raylm.generate, model, data=ray.data.from_items(data)),
    partial(raylm.tokenize, ray.data.from_items(data), model),
    partial(raylm.chat, model, "Hi"),
    partial(raylm.deploy, model),
    lambda: raylm.serve(model).__enter__(),
    lambda: raylm.serve_ui().__enter__(),
    lambda: raylm.connect().__enter__(),
):
    with pytest.raises(ClusterError, match="ray job submit"):
        call()
"""


@pytest.mark.slow
def test_an_open_ray_client_connection_gets_the_advice_to_submit_a_job(
    ray_cluster: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    port = str(free_port())
    options = ["--mode=legacy", "--host=127.0.0.1", f"--port={port}"]
    address = f"--address={ray_cluster.get_runtime_context().gcs_address}"
    with subprocess.Popen([sys.executable, "-m", "ray.util.client.server", address, *options]) as server:
        try:
            command = [sys.executable, "-c", NOTEBOOK, port, str(tiny_model_dir)]
            done = subprocess.run(command, capture_output=True, text=True, timeout=180, cwd=tmp_path)
        finally:
            server.kill()
    assert done.returncode == 0, done.stderr


@pytest.fixture
def not_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if no other test of this process had connected to a cluster."""
    monkeypatch.setattr("ray.is_initialized", lambda: False)


@pytest.mark.usefixtures("not_connected")
@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("ray://10.0.0.1:10001", "raylm does not support Ray Client. Submit the command as a job"),
        ("http://10.0.0.1:8265", "this machine is not a node of its cluster. Submit the command as a job"),
    ],
)
def test_addresses_that_only_other_programs_can_use(
    address: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.cluster.discovery.list_raylets", list)  # other tests may run a node
    with pytest.raises(ClusterError, match=re.escape(problem)):
        check_address(address)


@pytest.mark.usefixtures("not_connected")
def test_a_cluster_that_does_not_respond() -> None:
    with pytest.raises(ClusterError, match=r"does not respond: .*refused.* RAY_ADDRESS=local"):
        check_address("127.0.0.1:9")


def test_a_cluster_with_another_version_of_ray_is_described() -> None:
    cluster = {"ray_version": "2.1.0", "python_version": "3.9.1"}
    with pytest.raises(RuntimeError) as raised:
        check_version_info(cluster, "10.0.0.2")
    said = str(make_connection_error("10.0.0.1:6379", raised.value))
    assert "The cluster was started with: Ray: 2.1.0 Python: 3.9.1 This process on 10.0.0.2 was started with: " in said


@pytest.mark.usefixtures("ray_cluster")
@pytest.mark.parametrize(("address", "warns"), [("10.0.0.1:6379", True), ("auto", False), (None, False)])
def test_an_address_that_is_not_used_is_reported(
    address: str | None, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """As after `ray.data.read_parquet`, which starts a Ray if there is none."""
    with connect_to_ray(address, num_cpus=1):
        assert ("the cluster at 10.0.0.1:6379 is not used" in caplog.text) == warns


@pytest.mark.usefixtures("ray_cluster")
def test_data_tasks_stay_within_the_users_thread_limit(tmp_path: Path) -> None:
    def count_running(number: int) -> list[int]:
        (tmp_path / str(number)).touch()
        time.sleep(0.5)
        running = list(tmp_path.iterdir())
        (tmp_path / str(number)).unlink()
        return [len(running)]

    with mock.patch("resource.getrlimit", return_value=(128, 128)):
        dataset = from_values(range(4))
    dataset = dataset.flat_map(as_stage(count_running), **place_work(is_background=False))
    assert list(stream_values(dataset, name="limited")) == [1] * 4
