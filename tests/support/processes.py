"""Prepares the environment of child processes, and finds them once they run."""

import functools
import importlib.metadata
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from raylm.utils.sockets import create_short_link

VISIBLE_GPUS = "RAYLM_TEST_VISIBLE_GPUS"


@functools.cache
def has_cuda_vllm() -> bool:
    """Returns whether the installed vLLM is a CUDA build, whose engines can't run on a CPU."""
    return any("+cpu" not in vllm.version for vllm in importlib.metadata.distributions(name="vllm"))


def hide_gpus() -> None:
    """Hides this machine's GPUs from this process and its children, so that tests give the same results anywhere."""
    os.environ.setdefault(VISIBLE_GPUS, os.environ.get("CUDA_VISIBLE_DEVICES", "all"))
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    if has_cuda_vllm():  # it asks NVML, which sees hidden GPUs too
        os.environ["VLLM_TARGET_DEVICE"] = "cpu"


def make_environment_with_gpus() -> dict[str, str]:
    """Returns the environment for a server, which undoes `hide_gpus` if vLLM needs a GPU."""
    environment = dict(os.environ)
    if not has_cuda_vllm():
        return environment
    environment.pop("VLLM_TARGET_DEVICE", None)
    if visible := environment.get(VISIBLE_GPUS):
        environment["CUDA_VISIBLE_DEVICES"] = visible
    if visible == "all":
        del environment["CUDA_VISIBLE_DEVICES"]
    return environment


def command_line(process: psutil.Process) -> str:
    """Returns the command line of a psutil process, or an empty string if the process has ended."""
    try:
        return " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return ""


def is_running(process: psutil.Process) -> bool:
    """Returns whether a process runs. False for a zombie, which has ended."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def engine_processes() -> set[int]:
    """Returns the process ids of vLLM's engines on `ray_cluster`, ignoring servers that have their own Ray."""
    raylets = [child for child in psutil.Process().children() if "raylet/raylet" in command_line(child)]
    assert raylets
    below = [process for raylet in raylets for process in raylet.children(recursive=True)]
    return {process.pid for process in below if "EngineCore" in command_line(process)}


@contextmanager
def long_temp_dir() -> Iterator[Path]:
    """Yields a temporary folder whose path is too long for any Unix socket, as TMPDIR is on many clusters."""
    with tempfile.TemporaryDirectory(prefix="raylm-test-".ljust(110, "x")) as folder:
        try:
            yield Path(folder)
        finally:
            create_short_link(folder).unlink()  # raylm keeps its links


def find_processes(job_id: str) -> list[psutil.Process]:
    """Returns the runner of a job, and its `raylm train`."""
    processes = psutil.process_iter(["cmdline"])
    return [process for process in processes if job_id in " ".join(process.info["cmdline"] or ())]
