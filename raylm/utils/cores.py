"""Counts the cores and memory that this process may use, which Slurm, `taskset` and containers can limit.

Ray's own counts are private, slow to import, and ignore CPU affinity and nested cgroups.
"""

import ctypes
import json
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

_MEMBERSHIP_FILE = Path("/proc/self/cgroup")
_CGROUP_MOUNT = Path("/sys/fs/cgroup")


def count_cores() -> int:
    """Returns the number of logical cores within this process's CPU affinity and cgroup quotas, at least 1.

    A fractional quota is rounded down, as in Ray. Call this on the node that does the work.
    """
    if sys.platform != "linux":
        return os.cpu_count() or 1  # noqa: TID251
    quotas = _read_quotas(_MEMBERSHIP_FILE, _CGROUP_MOUNT)
    return min([_count_allowed_cores(), *quotas])


def read_host_bytes() -> int:
    """Returns this machine's total memory, or this process's cgroup limit if that's lower."""
    return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *_read_memory_limits().values()])


def read_free_host_bytes() -> int:
    """Returns how much more memory this process can take. Cached files count as free."""
    import psutil

    free = psutil.virtual_memory().available
    for folder, limit in _read_memory_limits().items():
        used = 0
        with suppress(OSError, ValueError):
            stat = dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))
            keys = ("anon", "shmem") if "anon" in stat else ("total_rss", "total_shmem")  # cgroup v2 and v1
            used = sum(int(stat.get(key, 0)) for key in keys)
        free = min(free, limit - used)
    return free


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
    """Yields this process's CPU quotas, in cores."""
    for folder in _list_cgroups("cpu", membership_file, mount):
        for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):  # cgroup v2 and v1
            with suppress(OSError):
                quota, period = " ".join((folder / file).read_text() for file in files).split()
                if quota.isdigit():  # `max` and -1 mean no limit
                    yield max(1, int(quota) // int(period))


def _read_memory_limits() -> dict[Path, int]:
    limits = {}
    for folder in _list_cgroups("memory", _MEMBERSHIP_FILE, _CGROUP_MOUNT):
        for file in ("memory.max", "memory.limit_in_bytes"):  # cgroup v2 and v1
            with suppress(OSError, ValueError):  # no such file, or `max`
                limits[folder] = int((folder / file).read_text())
    return limits


def _list_cgroups(controller: str, membership_file: Path, mount: Path) -> Iterator[Path]:
    """Yields the folders of this process's cgroup and its ancestors. A container may see only its own cgroup, at the
    root of the mount."""
    try:
        lines = membership_file.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            root = mount / controller if controllers else mount  # cgroup v2 has a single tree
            group = Path(name.lstrip("/"))
            yield from (root / folder for folder in (group, *group.parents))
