"""Device helpers for precision, matmul throughput and memory."""

import ctypes
import functools
import gc
import os
import time
from contextlib import AbstractContextManager, nullcontext

import torch

from raylm.errors import ClusterError, ConfigError
from raylm.utils.dtypes import DTYPES

MIN_CAPABILITY = (7, 5)
"""The oldest GPUs that CUDA 13 supports."""
PINNED_BLOCK_BYTES = 8 * 2**20
"""PyTorch rounds pinned memory up to a power of two, and keeps freed blocks. Up to this size, that wastes little."""
_PEAK_S = 0.2
"""Minimum time for measuring each matrix size."""


def has_usable_gpu() -> bool:
    """Returns whether PyTorch can run on a GPU. It reports some GPUs as available despite having no kernels for
    them."""
    return torch.cuda.is_available() and torch.cuda.get_device_capability() >= MIN_CAPABILITY


def check_gpu(where: str, alternative: str = "") -> None:
    """Raises ClusterError if PyTorch cannot use this process's GPU.

    Args:
        alternative: A sentence that says how to run without a GPU.
    """
    if has_usable_gpu():
        return
    problem = f"PyTorch {torch.__version__} cannot use this node's GPU."
    if torch.cuda.is_available():
        remedy = "It needs compute capability 7.5 or higher: a T4, an RTX 20 series card, or anything newer."
    elif torch.version.cuda and not _has_driver():
        remedy = "It can't load libcuda.so.1. Install the NVIDIA driver, or add its folder to LD_LIBRARY_PATH."
    elif torch.version.cuda:
        remedy = f"Its CUDA {torch.version.cuda} needs a newer NVIDIA driver: version 580 or later for CUDA 13."
        remedy += " If you can't upgrade, see docs/installation.md#older-drivers."
    else:
        remedy = "This is its CPU build: on every node, delete .venv and run `make setup DEVICE=gpu`."
        remedy += " If your NVIDIA driver is older than 580, follow docs/installation.md#older-drivers instead."
    raise ClusterError(where, problem, f"{remedy} {alternative}".rstrip())


def _has_driver() -> bool:
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True


def check_fp16(*, on_gpu: bool) -> None:
    """Raises ConfigError for fp16 steps on a CPU."""
    if not on_gpu:
        raise ConfigError(
            "training.precision",
            "fp16 needs a GPU: it is too slow on CPUs.",
            "Set precision=auto.",
        )


@functools.cache
@torch.no_grad()
def measure_peak_flops(precision: str, device: torch.device) -> float:
    """Measures the FLOPS of a square matmul, which serves as the peak for MFU.

    Returns:
        The maximum over several sizes and repetitions. On a CPU, the best size depends on the caches and the number of
        cores, and other processes, such as Ray's at startup, slow down long products.
    """
    dtype = DTYPES[precision]
    best = 0.0
    for size in (512, 1024) if device.type == "cpu" else (8192,):
        matrix = torch.randn(size, size, dtype=dtype, device=device)  # only one, because a small run's plan is tight
        begun = time.perf_counter()
        repeats = 0
        while repeats < 3 or time.perf_counter() - begun < _PEAK_S:
            synchronize(device)
            started = time.perf_counter()
            torch.mm(matrix, matrix)
            synchronize(device)
            seconds = time.perf_counter() - started
            best = max(best, 2 * size**3 / seconds)
            repeats += 1
            if seconds > _PEAK_S and repeats == 2:  # the first one includes initialization
                return best  # this device emulates the data type: larger products would take a minute
    return best


def warm_up_vector_math() -> None:
    """Calls MKL's elementwise functions once on a single thread, before a model does.

    If two threads make the first call together, one may get a kernel with errors of 1e-4. That call often fills a RoPE
    table, which the process then keeps. Remove this when PyTorch fixes pytorch/pytorch#188792.
    """
    for function in (torch.cos, torch.sin, torch.exp, torch.log, torch.sqrt, torch.tanh, torch.erf):
        function(torch.ones(1, dtype=torch.float32, device="cpu"))


def trim_heap() -> None:
    """Returns the gaps between live allocations to the system, which glibc doesn't do on its own."""
    if malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        malloc_trim(0)


def release_freed_memory() -> None:
    """Returns a finished run's memory to the system. Otherwise, the heap would grow with every run in a process."""
    gc.collect()
    trim_heap()
    if torch.cuda.is_initialized():
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()


def avoid_fragmentation() -> None:
    """Lets PyTorch's GPU allocator grow its segments, unless the user has configured it. Otherwise, packed sequences of
    different lengths fragment the memory.

    The public way is an environment variable, but rollout engines would inherit it from the worker that starts them,
    and it crashes vLLM's tensor parallelism (vllm-project/vllm#42609).
    """
    if not {"PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"} & os.environ.keys():
        torch._C._accelerator_setAllocatorSettings("expandable_segments:True")


def avoid_pinned_rounding() -> None:
    """Makes PyTorch allocate large pinned blocks at their exact size, and release them once they're freed. Pinning is
    slow, so this only suits buffers that last. The user's allocator settings stay, including this one.

    Don't use `pinned_max_round_threshold_mb`: PyTorch 2.13 then reuses freed blocks without checking their size.
    """
    key = "pinned_max_cached_size_mb"
    current = torch._C._accelerator_getAllocatorSettings()
    if key not in current:  # PyTorch resets some settings unless they're repeated
        settings = [f"{key}:{PINNED_BLOCK_BYTES // 2**20}", current]
        torch._C._accelerator_setAllocatorSettings(",".join(filter(None, settings)))


def release_pinned_memory(device: torch.device) -> None:
    """Returns the freed pinned blocks that PyTorch has kept to the system. Only GPUs use pinned memory."""
    if device.type == "cuda":
        torch.accelerator.empty_host_cache()


def measure_memory(device: torch.device) -> dict[str, float]:
    """Returns this process's memory use in GiB. On a GPU, includes allocated memory, its peak since the last call, and
    reserved memory."""
    import psutil

    metrics = {"host_gib": psutil.Process().memory_info().rss / 2**30}
    if device.type == "cuda":
        metrics["device_allocated_gib"] = torch.cuda.memory_allocated(device) / 2**30
        metrics["device_peak_gib"] = torch.cuda.max_memory_allocated(device) / 2**30
        metrics["device_reserved_gib"] = torch.cuda.memory_reserved(device) / 2**30
        torch.cuda.reset_peak_memory_stats(device)
    return metrics


def copy_to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copies a CPU tensor to a device. GPU copies go through pinned memory, so they don't block the host."""
    if device.type == "cuda":
        tensor = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
    return tensor.to(device, non_blocking=True)


def choose_device_with_room(device: torch.device, num_bytes: int) -> torch.device:
    """Returns the device, or the CPU if it's a GPU with less than `num_bytes` of free memory."""
    if device.type != "cuda":
        return device
    free_bytes, _ = torch.cuda.mem_get_info(device)
    cached_bytes = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return device if num_bytes <= free_bytes + cached_bytes else torch.device("cpu")


def synchronize(device: torch.device) -> None:
    """Waits until a GPU has finished all queued work."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def raise_recompile_limit() -> None:
    """Lets PyTorch compile 64 variants of a function. By default, it falls back to eager mode after eight."""
    torch.compiler.config.recompile_limit = max(64, torch.compiler.config.recompile_limit)


def autocast(precision: str, device: torch.device) -> AbstractContextManager[None]:
    """Returns the autocast context of a precision. It does nothing for fp32.

    Converted weights aren't cached, because a forward pass uses each weight only once.
    """
    if precision == "fp32":
        return nullcontext()
    return torch.autocast(device.type, DTYPES[precision], cache_enabled=False)
