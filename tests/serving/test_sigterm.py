"""SIGTERM that also reaches the Ray of a server."""

import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.processes import is_running


def terminate_all(processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):  # it has ended with its parent
            process.terminate()


PROGRAM = """
import subprocess
import sys
import time
import psutil
from raylm.cluster.connection import connect_to_ray, has_died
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
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "scratch")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as process:
        assert process.stdout is not None
        other = psutil.Process(int(process.stdout.readline()))
        started = psutil.Process(process.pid).children(recursive=True)
        terminate_all([psutil.Process(process.pid), *(each for each in started if each != other)])
        assert process.wait(timeout=120) == 128 + signal.SIGTERM
    assert other in started
    assert list(filter(is_running, started)) == []
    assert not (tmp_path / "scratch").exists()
