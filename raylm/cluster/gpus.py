"""Reads this machine's GPUs from NVML, which needs neither PyTorch nor a CUDA context."""

import logging
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from raylm.cluster.ray_internals import import_nvml

logger = logging.getLogger(__name__)

_QUERY_TIMEOUT_S = 30
_MAX_IDLE_BYTES = 3 * 2**30
"""VRAM that the driver and a desktop may use on a GPU that still counts as free."""


@dataclass(frozen=True, slots=True)
class GpuStatus:
    """One physical GPU, as nvidia-smi shows it."""

    name: str
    total_bytes: int
    free_bytes: int
    capability: tuple[int, int]
    uuid: str = ""

    @property
    def is_busy(self) -> bool:
        """Whether some program is working on it."""
        return self.total_bytes - self.free_bytes > _MAX_IDLE_BYTES


def read_visible_gpus() -> list[GpuStatus]:
    """Returns the GPUs that this process may use, or an empty list if the driver doesn't tell their size."""
    nvml = import_nvml()
    gpus = []
    with suppress(nvml.NVMLError), ExitStack() as stack:  # no driver, or GPUs that share the host's memory
        nvml.nvmlInit()
        stack.callback(nvml.nvmlShutdown)
        for handle in map(nvml.nvmlDeviceGetHandleByIndex, range(nvml.nvmlDeviceGetCount())):
            with suppress(nvml.NVMLError):  # most GPUs have no MIG
                if nvml.nvmlDeviceGetMigMode(handle)[0]:
                    return []
            name = nvml.nvmlDeviceGetName(handle)
            memory = nvml.nvmlDeviceGetMemoryInfo(handle)
            capability = nvml.nvmlDeviceGetCudaComputeCapability(handle)
            gpus.append(GpuStatus(name, memory.total, memory.free, capability, nvml.nvmlDeviceGetUUID(handle)))
        return select_visible(gpus, os.environ)
    return []


def check_unused_gpus(setting: str, alternative: str) -> None:
    """Raises ClusterError if a visible GPU would work with other packages, and warns if it's too old or broken.

    Asks nvidia-smi, which can be given a timeout, and also lists the GPUs whose size `read_visible_gpus` can't tell.
    """
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible in ("", "-1") or not shutil.which("nvidia-smi"):
        return
    from raylm.utils.device import MIN_CAPABILITY, check_gpu

    query = ["nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader"]
    if visible and not visible.startswith("MIG-"):  # nvidia-smi ignores the variable, and can't select a MIG slice
        query.append(f"--id={visible}")
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        capabilities = subprocess.check_output(query, text=True, timeout=_QUERY_TIMEOUT_S).split()
        if any(tuple(map(int, capability.split("."))) >= MIN_CAPABILITY for capability in capabilities):
            check_gpu(setting, alternative)
    logger.warning("nvidia-smi shows no working, supported GPU, so raylm uses the CPU (see docs/installation.md).")


def select_visible(gpus: Sequence[GpuStatus], variables: Mapping[str, str]) -> list[GpuStatus]:
    """Applies CUDA_VISIBLE_DEVICES to GPUs in NVML's order. The list ends at the first one that can't be identified."""
    if "CUDA_VISIBLE_DEVICES" not in variables:
        return list(gpus)
    # By default, CUDA numbers different models by its own guess of their speed.
    has_same_order = variables.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID" or len({gpu.name for gpu in gpus}) == 1
    visible = []
    for entry in map(str.strip, variables["CUDA_VISIBLE_DEVICES"].split(",")):
        matches = [
            gpu
            for index, gpu in enumerate(gpus)
            if (has_same_order and entry == str(index)) or (entry and gpu.uuid.startswith(entry))
        ]
        if len(matches) != 1:
            break
        visible += matches
    return visible


def list_avoided_gpus(gpus: Sequence[GpuStatus], variables: Mapping[str, str]) -> list[int]:
    """Returns the indices of the busy GPUs that a local Ray instance doesn't get, since it would assign them like any
    other. It gets them all if none is free, or if the user has chosen the GPUs."""
    busy = [index for index, gpu in enumerate(gpus) if gpu.is_busy]
    return [] if "CUDA_VISIBLE_DEVICES" in variables or len(busy) == len(gpus) else busy
