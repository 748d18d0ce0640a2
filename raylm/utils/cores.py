"""Counts the cores that this process may use. Slurm, `taskset` and containers allow fewer than the machine has.

Ray's own count is private, slow to import, and ignores CPU affinity.
"""

import ctypes
import json
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path


def count_cores() -> int:
    """Returns the number of logical cores within this process's CPU affinity and cgroup quotas, at least 1.

    A fractional quota is rounded down, as in Ray. Call this on the node that does the work.
    """
    if sys.platform != "linux":
        return os.cpu_count() or 1  # noqa: TID251
    quotas = _read_quotas(Path("/proc/self/cgroup"), Path("/sys/fs/cgroup"))
    return min([_count_allowed_cores(), *quotas])


def read_requested_threads() -> int | None:
    """Returns OMP_NUM_THREADS if the user has set it. Call this on the driver.

    Ray sets the variable in its workers, and jobs inherit it from one. There, only a job's runtime_env counts.
    """
    variables: Mapping[str, str] = os.environ
    if "RAY_RAYLET_PID" in os.environ:  # Ray started this process or one of its ancestors
        job = json.loads(os.environ.get("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}"))
        variables = job.get("runtime_env", {}).get("env_vars", {})
    outermost = variables.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
    return int(outermost) if outermost.isdecimal() and int(outermost) > 0 else None


def _count_allowed_cores() -> int:
    """With OMP_PROC_BIND, importing PyTorch pins this thread to one core. Only OpenMP remembers the others."""
    num_cores = len(os.sched_getaffinity(0))
    if omp_get_num_procs := getattr(ctypes.CDLL(None), "omp_get_num_procs", None):
        return max(num_cores, omp_get_num_procs())
    return num_cores


def _read_quotas(membership_file: Path, mount: Path) -> Iterator[int]:
    """Yields the quotas, in cores, of this process's cgroup and its ancestors. A container may see only its own cgroup,
    at the root of the mount."""
    try:
        lines = membership_file.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        if not controllers:  # cgroup v2
            root = mount
            files = ["cpu.max"]
        elif "cpu" in controllers.split(","):
            root = mount / "cpu"
            files = ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        else:
            continue
        group = Path(name.lstrip("/"))
        for folder in (group, *group.parents):
            with suppress(OSError):
                quota, period = " ".join((root / folder / file).read_text() for file in files).split()
                if quota.isdigit():  # `max` and -1 mean no limit
                    yield max(1, int(quota) // int(period))
