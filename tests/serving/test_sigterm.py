"""SIGTERM that also reaches the Ray of a server. A small application replaces vLLM."""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.conftest import is_running
from tests.ports import free_port
from tests.serving.servers import check_end, program_process

PROGRAM = """
import sys
import time
from ray import serve
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.utils.cluster import connect_to_ray
from raylm.serving.status import is_ready
from raylm.serving.server import Endpoint, _delete_at_exit
from raylm.serving.processes import clean_up_processes
from raylm.serving.proxy import run_proxy

@serve.deployment(ray_actor_options={"num_cpus": 0})
class Idle:
    def __call__(self, request):
        return "well"

config = load_config(ServeConfig, {"model": "m", "port": int(sys.argv[1]), "proxy": "haproxy"})
with clean_up_processes(has_own_ray=True) as children, connect_to_ray(None, num_cpus=2), run_proxy(config) as proxy:
    children.temporary_folder = proxy.private_folder
    with _delete_at_exit("raylm", children, lambda: False):
        serve.run(Idle.bind(), name="raylm")
        endpoint = Endpoint(proxy.url, "m", proxy.kind)
        while not is_ready(endpoint.url):
            time.sleep(0.1)
        print(proxy.private_folder, flush=True)
        endpoint.wait()
"""


def terminate_all(processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # it has ended with its parent
            process.terminate()


@pytest.mark.slow
@pytest.mark.parametrize("sender", ["systemd", "shell"])
def test_a_server_whose_ray_is_terminated_too_ends_soon_and_leaves_nothing(tmp_path: Path, sender: str) -> None:
    """systemd sends SIGTERM to all processes with KillMode=control-group. A shell sends it to the process group,
    which does not contain Ray."""
    with program_process(PROGRAM, [str(free_port())], tmp_path / "log", process_group=0) as (server, _, _):

        def terminate(processes: Sequence[psutil.Process]) -> None:
            if sender == "shell":
                os.killpg(server.pid, signal.SIGTERM)
                return
            terminate_all([psutil.Process(server.pid), *processes])

        check_end(server, terminate)


WITHOUT_SERVE = """
import subprocess
import sys
import time
import psutil
from raylm.utils.cluster import connect_to_ray, has_died
from raylm.serving.processes import clean_up_processes

def is_connected(address):
    port = int(address.rpartition(":")[2])
    return any(each.raddr and each.raddr.port == port for each in psutil.Process().net_connections())

with clean_up_processes(has_own_ray=True) as children, connect_to_ray(None, num_cpus=1) as ray:
    address = ray.get_runtime_context().gcs_address
    children.temporary_folder = sys.argv[1]
    try:
        print(subprocess.Popen(["sleep", "999"], start_new_session=True).pid, flush=True)
        time.sleep(999)
    finally:
        # Ray closes its port first, and then its connections. It cancels a request that it receives in between, and
        # ray.nodes() would then abort this process immediately.
        while not has_died(address) or is_connected(address):
            time.sleep(0.1)
        ray.nodes()  # waits for a Ray that has ended, and would abort this process later
"""


@pytest.mark.integration
def test_a_process_whose_ray_is_terminated_too_ends_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "scratch").mkdir()
    command = [sys.executable, "-c", WITHOUT_SERVE, str(tmp_path / "scratch")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        assert process.stdout is not None
        other = psutil.Process(int(process.stdout.readline()))
        started = psutil.Process(process.pid).children(recursive=True)
        terminate_all([psutil.Process(process.pid), *(each for each in started if each != other)])
        assert process.wait(timeout=120) == 128 + signal.SIGTERM
    assert other in started
    assert list(filter(is_running, started)) == []
    assert not (tmp_path / "scratch").exists()
