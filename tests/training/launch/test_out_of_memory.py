"""C3: errors about memory contain the phase, and the required and the free memory."""

import pytest
import torch

from raylm.training.launch.out_of_memory import explain_memory

GPU = (
    "CUDA out of memory. Tried to allocate 4.64 GiB. GPU 0 has a total capacity of 94.97 GiB of which 3.64 GiB is "
    "free. Including non-PyTorch memory, this process has 91.33 GiB memory in use. Of the allocated memory 90.44 GiB "
    "is allocated by PyTorch, and 619.63 MiB is reserved by PyTorch but unallocated."
)
RAY = (
    "A worker health check failed.\nWorker info: Worker(\n  actor=…)\n"
    "1 worker(s) were killed due to the node running low on memory. Memory on the node was 60.1GB / 62.0GB.\n"
)
KILLED = (
    "A worker health check failed.\nWorker exit type: SYSTEM_ERROR. Some common causes include: (1) the process was "
    "killed by the OOM killer due to high memory usage, (2) ray stop --force was called, or (3) the worker crashed."
)
"""After SIGKILL: restarting the workers may help."""


def test_the_message_of_torchs_cuda_allocator() -> None:
    error = explain_memory(torch.OutOfMemoryError(GPU), phase="training", where="rank 1 on node-2")
    assert error is not None
    assert str(error).startswith(
        "rank 1 on node-2: out of GPU memory while training: 4.64 GiB more needed, 3.64 GiB of 94.97 GiB free. "
    )
    other = explain_memory(RuntimeError("CUDA error: out of memory\nCompile with"), phase="saving", where="r")
    assert other is not None
    assert "while saving: CUDA error: out of memory. " in str(other)
    last = explain_memory(torch.OutOfMemoryError(GPU), phase="exporting", where="r")
    assert str(last).endswith(
        "The checkpoint is complete: run `raylm export` on a machine or cluster with more memory."
    )


def test_host_memory() -> None:
    with pytest.raises(RuntimeError) as caught:
        torch.empty(10**15)
    text = str(explain_memory(caught.value, phase="loading the model", where="rank 0"))
    assert "out of host memory while loading the model: 3725290.30 GiB more needed, " in text
    with pytest.raises(MemoryError) as other:
        bytearray(10**17)
    assert "out of host memory" in str(explain_memory(other.value, phase="training", where="rank 0"))
    killed = str(explain_memory(RuntimeError(RAY), phase="training", where="rank 0"))
    assert "while training: 1 worker(s) were killed due to the node running low on memory. Memory on" in killed


@pytest.mark.parametrize("text", ["a shape", KILLED])
def test_other_errors_are_not_about_memory(text: str) -> None:
    assert explain_memory(RuntimeError(text), phase="training", where="rank 0") is None
