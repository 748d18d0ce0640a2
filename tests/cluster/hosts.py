"""Isolated hosts on this machine (hosts.sh), each with its own network, processes and /tmp."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
ADDRESS = "10.77.0.1:6379"


class Hosts:
    """The hosts h1, h2, … A Ray cluster on them needs the token that `run` passes to commands."""

    def __init__(self, count: int, shared_on: str | None = None) -> None:
        """shared_on: names of the hosts that have the shared folder. Default: all."""
        self.folder = Path(tempfile.mkdtemp(prefix="raylm-hosts-"))
        self.shared = self.folder / "shared"
        visible = " ".join(dict.fromkeys((str(ROOT), sys.prefix, sys.base_prefix)))
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAYLM_", "HF_HOME"))},
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests/startup")]),
            "ROOT": str(self.folder),
            "VISIBLE": visible,
            "OWNER": str(os.getpid()),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": "0123456789abcdef" * 4,
            "RAY_ADDRESS": ADDRESS,
            "CUDA_VISIBLE_DEVICES": "",  # or every host would claim this machine's GPUs
        }
        if shared_on is not None:
            self._environment["SHARED_ON"] = shared_on
        self._call("hosts.sh", "up", str(count))

    def start_ray(self, *cpus: int, options: str = "", **variables: str) -> None:
        """Starts a Ray cluster with the given CPUs on h1 (the head), h2, …

        Args:
            options: Options of `ray start` on h1.
            variables: Added to the environment of all workers.
        """
        self._call("ray.sh", *map(str, cpus), HEAD_OPTIONS=options, **variables)

    def add_node(self, host: str, cpus: int, **variables: str) -> None:
        """Adds a host to the running Ray cluster."""
        self._call("ray.sh", str(cpus), FIRST_HOST=host.removeprefix("h"), **variables)

    def start(self, host: str, *command: str, **variables: str) -> subprocess.Popen[str]:
        """Starts a command on a host, in the folder of the checkout. variables: added to the environment."""
        return subprocess.Popen(
            [str(HERE / "hosts.sh"), "run", host, *command],
            env={**self._environment, "DIR": str(ROOT), **variables},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, host: str, *command: str, timeout_s: float = 300, **variables: str) -> tuple[int, str]:
        """Runs a command on a host. Returns its exit code and its output, including stderr."""
        process = self.start(host, *command, **variables)
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            raise
        return process.returncode, output

    def power_off(self, host: str) -> None:
        """Ends all processes of a host immediately."""
        self._call("hosts.sh", "off", host)

    def replace(self, host: str) -> None:
        """Kills all commands on a host and deletes its Ray files and cache, as if a new machine had its address."""
        self.run(host, "sh", "-c", "kill -KILL -1")  # only reaches the host's own processes
        for name in ("tmp/ray", "mnt/cache"):
            shutil.rmtree(self.folder / host / name, ignore_errors=True)

    def cut(self, host: str) -> None:
        """Disconnects a host from the network."""
        self._call("hosts.sh", "cut", host)

    def join(self, host: str) -> None:
        """Connects a host to the network again."""
        self._call("hosts.sh", "join", host)

    def close(self) -> None:
        """Ends all processes of the hosts and deletes their files."""
        self._call("hosts.sh", "down")

    def _call(self, script: str, *arguments: str, **variables: str) -> None:
        done = subprocess.run(
            [str(HERE / script), *arguments],
            env={**self._environment, **variables},
            capture_output=True,
            text=True,
            timeout=900,
        )
        assert done.returncode == 0, done.stdout + done.stderr
