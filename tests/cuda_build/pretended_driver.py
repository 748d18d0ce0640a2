"""Makes vLLM's CUDA build see two GPUs on a machine that has none, and no CUDA toolkit, as in raylm's image.

vLLM can then build an engine's configuration and select its kernels, but not start it. Call `pretend_driver` in a fresh
process, before anything imports vLLM. It needs gcc and nm.
"""

import ctypes
import importlib.util
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

GPUS = {
    "Tesla T4": (7, 5),
    "NVIDIA A100": (8, 0),
    "NVIDIA GeForce RTX 4090": (8, 9),
    "NVIDIA H100": (9, 0),
    "NVIDIA GeForce RTX 5090": (12, 0),
}
"""Compute capabilities by name."""


def pretend_driver(gpu: str, folder: Path) -> None:
    """gpu: one of `GPUS`. folder: for temporary files."""
    _hide_toolkit(folder)
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # vLLM then keeps Triton, although Triton finds no driver
    os.environ["FLASHINFER_CUDA_ARCH_LIST"] = "{}.{}".format(*GPUS[gpu])
    torch.cuda.is_available()  # PyTorch remembers that there's no driver
    spec = importlib.util.find_spec("vllm")
    assert spec is not None
    package = Path(str(spec.origin)).parent
    _load_empty_libcuda(package, folder)
    _replace_nvml(package, gpu)

    from vllm.platforms import current_platform

    assert current_platform.is_cuda()
    platform: Any = type(current_platform)
    platform.num_compute_units = classmethod(lambda *_, **__: 128)
    platform.device_count = classmethod(lambda *_: 2)
    torch.accelerator.current_device_index = lambda: 0


def pretend_toolkit(folder: Path) -> str:
    """Returns a CUDA_HOME whose nvcc only prints its version. Without one, vLLM 0.36 disables kernels that need it."""
    nvcc = folder / "toolkit/bin/nvcc"
    nvcc.parent.mkdir(parents=True)
    nvcc.write_text("#!/bin/sh\necho 'Cuda compilation tools, release 13.0, V13.0.88'\n")
    nvcc.chmod(0o755)
    return str(folder / "toolkit")


def _hide_toolkit(folder: Path) -> None:
    os.environ["PATH"] = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    os.environ["CUDA_HOME"] = str(folder / "no-toolkit")
    os.environ["FLASHINFER_WORKSPACE_BASE"] = str(folder)
    os.environ["VLLM_CACHE_ROOT"] = str(folder)
    os.environ.pop("CUDA_PATH", None)


def _load_empty_libcuda(package: Path, folder: Path) -> None:
    """vLLM's compiled modules can't be imported without the driver's library. Each function here says "no device"."""
    listed = subprocess.run(["nm", "-D", *package.rglob("*.so")], text=True, capture_output=True).stdout
    source = "".join(f"int {name}() {{ return 100; }}\n" for name in set(re.findall(r" U (cu[A-Z]\w+)", listed)))
    library = folder / "libcuda.so.1"
    command = ["gcc", "-shared", "-fPIC", f"-Wl,-soname,{library.name}", "-xc", "-", "-o", str(library)]
    subprocess.run(command, input=source, text=True, check=True)
    ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL)


def _replace_nvml(package: Path, gpu: str) -> None:
    """Importing vLLM already asks NVML for the platform, so its module is loaded first."""
    spec = importlib.util.spec_from_file_location("vllm.third_party.pynvml", package / "third_party" / "pynvml.py")
    assert spec is not None
    assert spec.loader is not None
    nvml = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = nvml
    spec.loader.exec_module(nvml)
    answers = {
        "Init": None,
        "Shutdown": None,
        "DeviceGetCount": 2,
        "DeviceGetHandleByIndex": 0,
        "DeviceGetCudaComputeCapability": GPUS[gpu],
        "DeviceGetName": gpu,
        "DeviceGetMemoryInfo": SimpleNamespace(total=24 * 2**30, free=23.5 * 2**30),
    }
    for name, value in answers.items():
        setattr(nvml, f"nvml{name}", lambda *_, value=value: value)
    third_party: Any = importlib.import_module("vllm.third_party")
    third_party.pynvml = nvml
