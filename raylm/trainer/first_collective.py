"""Runs the workers' first collective with a short timeout.

If GPUs can't reach each other, NCCL often hangs instead of raising (NVIDIA/nccl#2079). It can hang while it connects,
before there's a handle to wait for, so the collective runs in a thread.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

import torch
import torch.distributed as dist


def run_first_collective(device: torch.device, wait_for_ranks: Callable[[], None], *, timeout_s: float) -> None:
    """Sums a tensor on the ranks' devices. All ranks must call it.

    Args:
        wait_for_ranks: A barrier that doesn't use the devices. The timeout starts after it, so slow ranks don't count.

    Raises:
        DistBackendError: The collective failed or timed out.
    """
    ones = torch.ones(1, device=device)  # creates the CUDA context, which can be slow too
    total: Future[float] = Future()

    def add_up() -> None:
        try:
            with torch.cuda.device_of(ones):  # each thread has its own current device
                dist.all_reduce(ones)
                total.set_result(ones.item())  # waits for the device
        except Exception as error:
            total.set_exception(error)

    wait_for_ranks()
    threading.Thread(target=add_up, name="raylm-first-collective", daemon=True).start()
    if not wait([total], timeout_s).done:
        raise dist.DistBackendError(
            f"the workers can't communicate: their first all-reduce timed out after {timeout_s:.0f} s "
            "(a limit that scales with cluster.stuck_timeout_s)"
        )
    total.result()
