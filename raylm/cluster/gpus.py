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
        """Whether a program is using this GPU, judging by its free VRAM."""
        return self.total_bytes - self.free_bytes > _MAX_IDLE_BYTES


def read_visible_gpus() -> list[GpuStatus]:
    """Returns the GPUs that this process may use, or an empty list if the driver doesn't report their VRAM."""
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
    """Explains why a visible GPU goes unused: raises ClusterError if the PyTorch build or driver is at fault, and warns
    if the GPU is too old or broken.

    Uses nvidia-smi because it can be given a timeout, and because it also lists GPUs that `read_visible_gpus` omits.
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
    """Filters NVML's GPU list by CUDA_VISIBLE_DEVICES, stopping at the first entry that can't be matched to a GPU."""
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
    """Returns the indices of the busy GPUs to hide from a local Ray, which would otherwise treat them as free.
    Hides nothing if every GPU is busy or the user has set CUDA_VISIBLE_DEVICES."""
    busy = [index for index, gpu in enumerate(gpus) if gpu.is_busy]
    return [] if "CUDA_VISIBLE_DEVICES" in variables or len(busy) == len(gpus) else busy


def hide_busy_gpus() -> dict[str, str]:
    """Returns the variables that hide the GPUs of `list_avoided_gpus` from a new process."""
    gpus = read_visible_gpus()
    avoided = list_avoided_gpus(gpus, os.environ)
    if not avoided:
        return {}
    logger.info("skipping the busy GPUs %s (set CUDA_VISIBLE_DEVICES to choose your own)", avoided)
    free = [str(index) for index in range(len(gpus)) if index not in avoided]
    return {"CUDA_VISIBLE_DEVICES": ",".join(free), "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
