"""The check of a cluster's nodes (cluster/check.py)."""

import re
from pathlib import Path
from typing import Any

import pytest

from cluster import check

GIB = 2**30
NODE = {"NodeManagerHostname": "h1", "Resources": {"CPU": 4.0, "GPU": 2.0, "object_store_memory": 4.0 * GIB}}
REPORT = {
    "storage": None,
    "free": 50 * GIB,
    "tmp_used": 0.5,
    "shm": 8 * GIB,
    "interface": "eth0",
    "network": None,
    "versions": {"python": "3.11.9", "ray": "2.60.0", "torch": "2.13.0"},
    "gpus": ["NVIDIA L4, 580.65", "NVIDIA L4, 580.65"],
    "cuda": "13.0",
    "cuda_works": True,
}


@pytest.mark.parametrize(
    ("changes", "is_serious", "text"),
    [
        ({"error": "no answer"}, True, "h1 runs no tasks: no answer. Submit this check as a Ray job"),
        ({"storage": "is not the folder that the driver has"}, True, "Mount the same file system"),
        ({"free": GIB // 2}, True, "run.dir has less than 1 GiB free"),
        ({"tmp_used": 0.96}, True, "is almost full"),
        (
            {"versions": {**REPORT["versions"], "torch": "2.12.0"}},
            True,
            r"torch 2.12.0 \(driver: 2.13.0\). Use",
        ),
        ({"network": "Connection refused"}, True, "h1 cannot reach the others over eth0: Connection refused"),
        ({"cuda_works": False}, True, r"PyTorch \(CUDA: 13.0\) cannot use the GPUs .*580.65"),
        ({"shm": 2 * GIB}, False, "Ray then stores objects on the disk"),
        ({"shm": GIB // 16}, True, "NCCL needs more"),
    ],
)
def test_each_fault_says_what_to_do(changes: dict[str, Any], is_serious: bool, text: str) -> None:
    assert list(check.find_faults(NODE, REPORT, REPORT["versions"])) == []
    [(serious, message)] = check.find_faults(NODE, {**REPORT, **changes}, REPORT["versions"])
    assert serious == is_serious
    assert re.search(text, message), message


def test_one_machine_is_ready(ray_cluster: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main([f"run.dir={tmp_path / 'new'}"]) == 0
    assert "1 node, 0 faults" in capsys.readouterr().out
    assert not list((tmp_path / "new").iterdir())
