"""Explains GPU and host out-of-memory (OOM) errors. The driver adds the settings that help (planning/layout.py)."""

import re

from raylm.errors import HostMemoryError, OutOfMemoryError
from raylm.runs.events import Phase

_GPU = re.compile(r"out of memory|CUBLAS_STATUS_ALLOC_FAILED")
_HOST = re.compile(r".*(DefaultCPUAllocator|std::bad_alloc|Cannot allocate memory|running low on memory).*")
"""Matches host OOM messages from PyTorch, C++, the OS and Ray, which kills workers before a node's memory is full."""


def explain_memory(error: Exception, *, phase: Phase, where: str) -> OutOfMemoryError | None:
    """Returns an error that explains what to do, or None if `error` is not about memory.

    Args:
        phase: The latest phase in events.jsonl, such as `training`.
        where: The process, such as `rank 1 on node-2`.
    """
    text = str(error)
    host = _HOST.search(text)
    if host or isinstance(error, MemoryError):
        kind = "host"
        amounts = _describe_host_memory(host[0] if host else "")
    elif _GPU.search(text):
        kind = "GPU"
        amounts = _describe_gpu_memory(text)
    else:
        return None
    if phase == Phase.EXPORTING:
        remedy = "The checkpoint is complete: run `raylm export` on a machine or cluster with more memory."
    else:
        remedy = (
            "Check what else is using it. `raylm plan` estimates what a run needs, and docs/memory.md how to need less."
        )
    error_class = HostMemoryError if kind == "host" else OutOfMemoryError
    return error_class(where, f"out of {kind} memory while {phase}: {amounts}.", remedy)


def _describe_gpu_memory(text: str) -> str:
    """Describes the needed and free VRAM from PyTorch's CUDA OOM message. Other libraries don't report amounts."""
    needed = re.search(r"Tried to allocate ([\d.]+ \w+)", text)
    free = re.search(r"total capacity of ([\d.]+ \w+) of which ([\d.]+ \w+) is free", text)
    if needed and free:
        return f"{needed[1]} more needed, {free[2]} of {free[1]} free"
    return text.splitlines()[0].rstrip(".")


def _describe_host_memory(line: str) -> str:
    """Describes how much host memory PyTorch asked for, and how much this node has free."""
    import psutil

    needed = re.search(r"you tried to allocate (\d+) bytes", line)
    memory = psutil.virtual_memory()
    if "running low" in line:  # Ray's message names the node and its memory; this process may run on another node
        return line.strip().rstrip(".")
    amount = f"{int(needed[1]) / 2**30:.2f} GiB more needed, " if needed else ""
    return f"{amount}{memory.available / 2**30:.2f} GiB of {memory.total / 2**30:.2f} GiB free"
