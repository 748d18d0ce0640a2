"""Checks raylm's engines against vLLM's own memory check, on two 24 GiB GPUs of which the second drives a screen.

Argument: a folder.
"""

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from raylm.engines.versions import has_vllm_0_36
from raylm.errors import ClusterError
from tests.cuda_build.engine_choices import TWO_GPUS, generate, roll_out, serve, write_model
from tests.cuda_build.pretended_driver import pretend_driver
from tests.support.model_sizes import GIB

CONTEXT_GIB = 0.5


def check_memory(share: float, free_gib: float) -> None:
    """Raises vLLM's ValueError if an engine wouldn't start."""
    from vllm.config import CacheConfig
    from vllm.v1.worker.utils import request_memory

    snapshot = SimpleNamespace(total_memory=24 * GIB, free_memory=(free_gib - CONTEXT_GIB) * GIB, device_="cuda:0")
    request_memory(snapshot, CacheConfig(gpu_memory_utilization=share))


def main() -> None:
    root = Path(sys.argv[1])
    pretend_driver("NVIDIA GeForce RTX 4090", root)

    from vllm.config import CacheConfig
    from vllm.third_party import pynvml

    free_gib = [23.5, 21.0]
    pynvml.nvmlDeviceGetHandleByIndex = lambda index: index
    pynvml.nvmlDeviceGetMemoryInfo = lambda index: SimpleNamespace(total=24 * GIB, free=free_gib[index] * GIB)
    model = write_model("llama", root)
    cache = CacheConfig()
    default = cache.resolved_gpu_memory_utilization if has_vllm_0_36() else cache.gpu_memory_utilization
    with pytest.raises(ValueError, match="Free memory"):
        check_memory(default, free_gib[1])

    assert serve(model).gpu_memory_utilization == default
    assert serve(model, engine=TWO_GPUS).gpu_memory_utilization == 0.83

    os.environ["CUDA_VISIBLE_DEVICES"] = "1"
    for engine in (serve(model), generate(model), roll_out(model, 1.0)):
        assert engine.gpu_memory_utilization == 0.83
        check_memory(engine.gpu_memory_utilization, free_gib[1])
    assert roll_out(model, 0.5).gpu_memory_utilization == 0.45
    assert serve(model, engine={"gpu_memory_utilization": 0.95}).gpu_memory_utilization == 0.95
    assert serve(model, engine={"distributed_executor_backend": "ray"}).gpu_memory_utilization == default

    free_gib[1] = 1.1
    with pytest.raises(ClusterError, match=r"almost no free memory\. Run nvidia-smi"):
        serve(model)

    pynvml.nvmlDeviceGetMemoryInfo = mock.Mock(side_effect=pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED))
    assert generate(model).gpu_memory_utilization == default


if __name__ == "__main__":
    main()
