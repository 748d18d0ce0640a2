"""Upgrades and rollbacks of a busy, autoscaled model on a real Ray Serve. The slow variants have real engines."""

import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

import raylm
from raylm.cluster.ray_internals import _find_serve_client
from raylm.errors import ServingError
from raylm.serving.deploy import delete_deployment
from raylm.serving.running_plan import find_target_plan
from raylm.serving.status import list_applications, list_deployment_states
from tests.e2e.documentation import ROOT
from tests.serving.load import REQUEST
from tests.serving.servers import PLAIN
from tests.serving.stand_in import autoscale_quickly
from tests.support.ports import free_port
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

ENGINES = ["stand-in", pytest.param("vllm", marks=[pytest.mark.slow, pytest.mark.needs_vllm])]
NUM_CLIENTS = 2
pytestmark = pytest.mark.filterwarnings("ignore:The `metrics_interval_s` field")


@dataclass
class Server:
    engine: str
    port: int
    address: str
    folder: Path

    def list_settings(self, model: str, *others: str) -> list[str]:
        scaling = ["num_replicas=[0,3]", "downscale_delay_s=3600"]
        return [f"model={self.folder / model}", "name=m", f"port={self.port}", "kv_cache_gib=0.1", *scaling, *others]

    def deploy(self, model: str, *others: str) -> raylm.Deployment:
        return raylm.deploy({}, self.list_settings(model, *others))

    def kill_halfway(self, model: str, *words: str) -> None:
        """Runs `raylm deploy`, and kills it once Serve has `model`. A stand-in takes until `finish_loading`."""
        (self.folder / model / "slow").touch()
        command = [sys.executable, "-m", "tests.serving.stand_in", self.engine, "deploy", *words]
        with subprocess.Popen([*command, f"cluster_address={self.address}"], cwd=ROOT) as process:
            wait_until(lambda: process.poll() is not None or self.read_target() == model, "it's sent", interval_s=0.2)
            assert process.poll() is None
            process.kill()

    def finish_loading(self, model: str, *, after_s: float) -> None:
        threading.Timer(after_s, (self.folder / model / "slow").unlink).start()

    def read_target(self) -> str:
        return Path(find_target_plan("raylm").models[0].args.model).name

    def complete(self, client=httpx) -> str:
        response = client.post(f"http://127.0.0.1:{self.port}/v1/completions", json={**REQUEST, "model": "m"})
        assert response.status_code == 200, response.text
        return response.json()["choices"][0]["text"]

    def sample_answers(self) -> set[str]:
        with httpx.Client(timeout=300, **PLAIN) as client, ThreadPoolExecutor(9) as pool:
            return set(pool.map(self.complete, [client] * 9))


def count_running() -> int:
    """Includes replicas that get new limits. Avoids `serve.status`, which isn't safe while another thread deploys."""
    engine = _find_serve_client().get_serve_details()["applications"]["raylm"]["deployments"]["engine"]
    return sum(replica["state"] in ("RUNNING", "UPDATING") for replica in engine["replicas"])


@pytest.fixture
def server(engine, ray_cluster, tmp_path) -> Iterator[Server]:
    for name, spread in (("v1", 0.1), ("v2", 0.3)):
        build_tiny_model(tmp_path / name, hidden_size=128, initializer_range=spread)
    shutil.copytree(tmp_path / "v1", tmp_path / "broken")
    (tmp_path / "broken/model.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    with autoscale_quickly(has_engine=engine == "vllm"):
        yield Server(engine, free_port(), ray_cluster.get_runtime_context().gcs_address, tmp_path)
    for name in list_applications():
        delete_deployment(app_name=name)


@contextmanager
def keep_under_load(server: Server) -> Iterator[list[int]]:
    """Sends requests during the block, and none may fail. Yields the numbers of running replicas as they're seen."""
    has_ended = threading.Event()
    counts: list[int] = []

    def send_requests() -> None:
        with httpx.Client(timeout=300, **PLAIN) as client:
            while not has_ended.wait(0.5 if server.engine == "vllm" else 0):  # real engines need the CPU to start
                server.complete(client)

    def count() -> None:
        while not has_ended.wait(0.5):
            counts.append(count_running())

    with ThreadPoolExecutor(NUM_CLIENTS + 1) as pool:
        futures = [pool.submit(task) for task in [count, *[send_requests] * NUM_CLIENTS]]
        try:
            yield counts
        finally:
            has_ended.set()
    for future in futures:
        future.result()


@pytest.mark.parametrize("engine", ENGINES)
def test_a_busy_model_ends_each_change_with_the_right_version_at_full_strength(server, caplog):
    server.deploy("v1", "num_replicas=[0,2]")
    first = server.sample_answers()
    with keep_under_load(server) as counts:
        wait_until(lambda: count_running() == 2, "it has scaled up", interval_s=0.2, timeout_s=600)
        counts.clear()

        # With room for a third replica, autoscaling interrupts the upgrade, and Serve calls it RUNNING.
        server.kill_halfway("v2", *server.list_settings("v2"))
        server.finish_loading("v2", after_s=3)
        upgraded = server.deploy("v2")
        second = server.sample_answers()
        assert len(second) == 1
        assert second != first
        assert Path(upgraded.previous["m"].path).name == "v1"
        wait_until(lambda: count_running() == 3, "it has scaled up", interval_s=0.2, timeout_s=600)
        assert min(counts[1:]) == 2  # the first may have been read before `clear`
        counts.clear()

        with pytest.raises(ServingError, match=r"did not start: .*The previous version is still serving"):
            server.deploy("broken")
        assert (server.sample_answers(), server.read_target()) == (second, "v2")

        server.kill_halfway("v1", "--rollback")
        server.finish_loading("v1", after_s=1)
        for _ in range(2):
            caplog.clear()
            assert Path(raylm.rollback().serving["m"].path).name == "v1"
            assert server.sample_answers() == first
            assert "Nothing changed" in caplog.text

        server.deploy("v1", "num_replicas=[1,3]")
        assert min(counts[1:]) == count_running() == 3


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["stand-in"])
def test_an_idle_models_new_version_is_loaded_once_even_if_it_scales_to_zero_meanwhile(server):
    server.deploy("v1")
    (server.folder / "broken/slow").touch()
    server.finish_loading("broken", after_s=15)
    with pytest.raises(ServingError, match="The previous version is still serving"):
        server.deploy("broken", "downscale_delay_s=1")
    server.deploy("v1", "downscale_delay_s=1")
    wait_until(lambda: not list_deployment_states("raylm")["engine"].replica_states, "it's idle", interval_s=0.2)
    settings = ["downscale_delay_s=1"]
    server.kill_halfway("broken", *server.list_settings("broken", *settings))
    server.finish_loading("broken", after_s=1)
    with pytest.raises(ServingError, match="The previous version is still serving"):
        server.deploy("broken", *settings)
    assert server.sample_answers() == {"v1"}
