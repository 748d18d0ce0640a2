"""A tensor-parallel engine leaves no process, and nothing in /dev/shm, however it ends."""

import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE

import psutil
import pytest

from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.inference.backends.protocol import Completion, Request
from raylm.inference.launch import open_engine
from raylm.inference.plan import EnginePlan, GenerationLoad, plan_engines
from tests.support.processes import is_running
from tests.support.tiny_model import build_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.needs_vllm]

WITHOUT_MAIN_GUARD = f"""
import sys
from {__name__} import open_engine, plan_split

with open_engine(plan_split(sys.argv[1])):
    print("ready", flush=True)
    input()
"""


def plan_split(model: str) -> EnginePlan:
    config = InferenceConfig(model=model, dtype="float32", kv_cache_gib=1, engine={"tensor_parallel_size": 2})
    return plan_engines([config], GenerationLoad())[0]


def find_engine() -> tuple[list[psutil.Process], list[Path]]:
    """Returns vLLM's workers and their parent, and the files that they've mapped. Other tests use /dev/shm too."""
    workers = [child for child in psutil.Process().children(recursive=True) if "VLLM::Worker" in child.name()]
    processes = [*workers, workers[0].parent()]
    lines = [line for each in processes for line in Path(f"/proc/{each.pid}/maps").read_text().splitlines()]
    inodes = {int(line.split()[4]) for line in lines if "/dev/shm/" in line}  # a semaphore is mapped under another name
    with os.scandir("/dev/shm") as entries:
        files = [Path(entry) for entry in entries if entry.inode() in inodes]
    assert files
    return processes, files


def wait_until_gone(processes: list[psutil.Process], files: list[Path]) -> None:
    deadline = time.monotonic() + 60
    while left := [*filter(is_running, processes), *filter(Path.exists, files)]:
        assert time.monotonic() < deadline, left
        time.sleep(0.1)


def test_a_killed_script_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(WITHOUT_MAIN_GUARD)
    model = build_tiny_model(tmp_path / "model", hidden_size=128)
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with psutil.Popen(
        [sys.executable, tmp_path / "script.py", model], stdin=PIPE, stdout=PIPE, env=variables
    ) as script:
        assert script.stdout.readline() == b"ready\n"
        engine = find_engine()
        script.kill()
    wait_until_gone(*engine)


@pytest.mark.usefixtures("ray_cluster")
def test_a_closed_actor_leaves_nothing(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", hidden_size=128)
    with open_engine(replace(plan_split(str(model)), uses_ray=True)) as started:
        engine = find_engine()
        [(_, completion)] = started.generate([Request("Hi", SamplingConfig(max_tokens=2))])
        assert isinstance(completion, Completion)
    wait_until_gone(*engine)
