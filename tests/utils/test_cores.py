"""Counting cores under CPU affinity and cgroup quotas."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from raylm.utils.cores import _read_quotas, count_cores, read_host_bytes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="run on Linux, which has affinity masks and cgroups")


def count_after(code: str, **variables: str) -> int:
    program = f"import os; {code}; from raylm.utils.cores import count_cores; print(count_cores())"
    return int(subprocess.check_output([sys.executable, "-c", program], env=os.environ | variables, timeout=120))


def test_only_cores_in_the_affinity_mask_count() -> None:
    assert count_after("os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])") == 1


@pytest.mark.integration
def test_a_thread_that_openmp_has_pinned_counts_all_cores() -> None:
    code = "import torch; assert len(os.sched_getaffinity(0)) == 1"
    assert count_after(code, OMP_PROC_BIND="true", OMP_PLACES="threads") == count_cores()


@pytest.mark.parametrize(
    ("files", "quotas"),
    [
        ({}, []),
        ({"self": "0::/", "cpu.max": "max 100"}, []),
        ({"self": "0::/", "cpu.max": "250 100"}, [2]),
        ({"self": "0::/", "cpu.max": "50 100"}, [1]),
        ({"self": "0::/job/step", "job/step/cpu.max": "800 100", "job/cpu.max": "400 100"}, [8, 4]),
        ({"self": "1:cpu:/", "cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, []),
        ({"self": "2:cpuset:/\n1:cpu,cpuacct:/a", "cpu/cpu.cfs_quota_us": "300", "cpu/cpu.cfs_period_us": "100"}, [3]),
    ],
)
def test_quotas_of_both_cgroup_versions_are_read(files: dict[str, str], quotas: list[int], tmp_path: Path) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert list(_read_quotas(tmp_path / "self", tmp_path)) == quotas


@pytest.mark.parametrize(
    ("files", "limit"),
    [
        ({"self": "0::/", "memory.max": "max"}, None),
        ({"self": "0::/job/step", "job/step/memory.max": "max", "job/memory.max": "400"}, 400),
        ({"self": "1:memory:/docker/a", "memory/memory.limit_in_bytes": "300"}, 300),
        ({"self": "1:memory:/", "memory/memory.limit_in_bytes": "9223372036854771712"}, None),
    ],
)
def test_cgroups_limit_the_host_memory(
    files: dict[str, str], limit: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr("raylm.utils.cores._MEMBERSHIP_FILE", tmp_path / "self")
    monkeypatch.setattr("raylm.utils.cores._CGROUP_MOUNT", tmp_path)
    assert read_host_bytes() == (limit or psutil.virtual_memory().total)
