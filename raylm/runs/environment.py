"""Records a run's hardware and software. Each machine describes itself when a worker starts on it."""

import functools
import json
import platform
import re
from collections.abc import Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from raylm.storage.files import write_atomically
from raylm.stored.reader import Stored
from raylm.utils.cores import count_cores

FOLDER = "hosts"
PACKAGES = ("raylm", "torch", "transformers", "ray", "peft", "deepspeed", "pyarrow", "numpy")
_HOST = Stored("host", dict[str, JsonValue])
"""Reports show a host's keys as they are."""


def write_host(run_dir: Path, host: Mapping[str, Any]) -> None:
    """Writes a result of `describe_host` to `run_dir`/hosts/NAME.json."""
    target = run_dir / FOLDER / f"{re.sub(r'[^A-Za-z0-9.-]', '_', host['name'])}.json"
    target.parent.mkdir(exist_ok=True)
    write_atomically(target, json.dumps(host, indent=1))


def read_hosts(run_dir: Path) -> list[dict[str, Any]]:
    """Returns the descriptions of the machines that ran workers, sorted by name."""
    return [_HOST.read(path) for path in sorted((run_dir / FOLDER).glob("*.json"))]


def describe_host() -> dict[str, Any]:
    """Returns the name, CPU, memory, GPUs and software versions of this machine."""
    import psutil
    import torch

    gpus = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
    return {
        "name": platform.node(),
        "cpu": f"{_read_cpu_name()}, {count_cores()} CPUs",
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "gpus": [f"{gpu.name}, {gpu.total_memory / 2**30:.0f} GiB" for gpu in gpus],
        "platform": platform.platform(),
        "python": platform.python_version(),
        "cuda": torch.version.cuda,
        **_read_package_versions(),
    }


@functools.cache
def _read_package_versions() -> dict[str, str]:
    """Cached, because a process keeps running the versions it imported even if they are upgraded during a run."""
    versions = {}
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            versions[package] = version(package)
    return versions


def _read_cpu_name() -> str:
    with suppress(OSError):
        if match := re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE):
            return match[1]
    return platform.processor() or platform.machine()
