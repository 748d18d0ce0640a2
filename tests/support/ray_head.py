"""A head node on this machine, started with `ray start` as an operator would."""

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil

from raylm.cluster.local_ray import make_shell_safe_python
from raylm.utils.sockets import create_short_link
from tests.support.ports import free_port
from tests.support.processes import is_running, long_temp_dir
from tests.support.waiting import wait_until

BIN = Path(sys.executable).parent
RAY_START = [str(BIN / "ray"), "start"]
_AGENT_PORTS = ("dashboard-agent-listen-port", "dashboard-agent-grpc-port", "runtime-env-agent-port")


@dataclass(frozen=True)
class HeadNode:
    """A running head node.

    Attributes:
        address: `HOST:PORT` for drivers.
        dashboard_url: For `ray job submit`.
        environment: For clients, with the token.
    """

    address: str
    dashboard_url: str
    environment: dict[str, str]

    def submit(self, working_dir: Path, *entrypoint: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs `ray job submit` until the job has ended. The result's `stdout` has the job's log."""
        command = [str(BIN / "ray"), "job", "submit", "--address", self.dashboard_url, "--working-dir", "."]
        command += ["--runtime-env-json", json.dumps({"env_vars": variables})] if variables else []
        command += ["--", *entrypoint]
        environment = self.environment | {"no_proxy": "127.0.0.1"}
        return subprocess.run(
            command, cwd=working_dir, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )


@contextmanager
def head_node(
    *,
    num_cpus: int,
    num_gpus: int = 0,
    variables: Mapping[str, str] = os.environ,
    port: int = 0,
    options: Sequence[str] = (),
    extra_variables: Mapping[str, str] | None = None,
) -> Iterator[HeadNode]:
    """Runs a head node that requires a token. It has its own folder and ports, so other clusters can run next to it."""
    port = port or free_port()
    dashboard_port = free_port()
    with long_temp_dir() as folder:
        short_path = str(create_short_link(str(folder)))  # `ray start` doesn't shorten its sockets' paths itself
        environment = {name: value for name, value in variables.items() if not name.startswith("RAY_")}
        environment |= {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAY_TMPDIR": short_path,
            "TMPDIR": short_path,
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_worker_niceness": "0",  # by default, the other test process would slow workers down
            **(extra_variables or {}),
        }
        if num_gpus and not environment.get("CUDA_VISIBLE_DEVICES"):  # Ray refuses to declare hidden GPUs
            environment.pop("CUDA_VISIBLE_DEVICES", None)
        options = [*options, "--head", f"--port={port}", f"--dashboard-port={dashboard_port}"]
        options += [f"--ray-client-server-port={free_port()}", f"--num-cpus={num_cpus}", f"--num-gpus={num_gpus}"]
        head = HeadNode(f"127.0.0.1:{port}", f"http://127.0.0.1:{dashboard_port}", environment)
        with _run_node(options, environment, log=folder / "start.log"):
            wait_until(lambda: _accepts_jobs(head), "the head node accepts jobs")
            yield head


@contextmanager
def _run_node(options: list[str], environment: Mapping[str, str], *, log: Path) -> Iterator[None]:
    command = [make_shell_safe_python(), *RAY_START, "--block", "--disable-usage-stats", *options]
    command += [f"--{name}={free_port()}" for name in (*_AGENT_PORTS, "metrics-export-port")]
    command += ["--min-worker-port=0", "--max-worker-port=0"]  # nodes on one machine would race for the default range
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, env={**environment, "PYTHONUNBUFFERED": "1"})
    try:
        wait_until(lambda: "--block" in log.read_text() or process.poll() is not None, "the node has started")
        assert process.poll() is None, log.read_text()
        yield
    finally:
        _stop(process)


def _accepts_jobs(head: HeadNode) -> bool:
    headers = {"authorization": f"Bearer {head.environment['RAY_AUTH_TOKEN']}"}
    try:
        return httpx.get(f"{head.dashboard_url}/api/jobs/", headers=headers, trust_env=False).status_code == 200
    except httpx.TransportError:
        return False


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Kills the processes of this node. `ray stop` would stop every Ray on the machine."""
    if process.poll() is not None:
        return
    members = [psutil.Process(process.pid), *psutil.Process(process.pid).children(recursive=True)]
    for member in members:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    process.wait()
    wait_until(lambda: not any(map(is_running, members)), "the node has ended")
