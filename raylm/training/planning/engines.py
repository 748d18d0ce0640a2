"""Estimates the VRAM of the vLLM engines that generate a run's rollouts, and how much they add on a worker's GPU."""

from collections import Counter
from dataclasses import dataclass

from raylm.config.engine import count_engine_gpus
from raylm.config.train import TrainConfig
from raylm.engines.defaults import CUDA_BYTES, ROLLOUT_GPU_SHARE
from raylm.engines.footprint import estimate_footprint
from raylm.engines.tensor_parallel import ACTIVATION_SHARE, EngineNeeds
from raylm.engines.vllm_engine import choose_engine_dtype
from raylm.objectives.module import LossModule
from raylm.training.planning.hardware import Machines
from raylm.training.planning.memory import Memory
from raylm.utils.formatting import format_gib

_FUSED = {"k_proj": "q_proj", "v_proj": "q_proj", "up_proj": "gate_proj"}
"""Layers that vLLM keeps in one tensor with another layer."""
_SHARED_SEGMENT_SIZES = range(2**20, 10 * 2**20)
"""PyTorch packs tensors with this many bytes into segments of 20 MiB."""


@dataclass(frozen=True, slots=True)
class EngineMemory:
    """An engine's memory on each of its GPUs, in bytes. The defaults stand for no engine, or for unknown GPUs.

    Attributes:
        required: The weights, and the KV cache for one sequence of `data.max_seq_len`.
        peak: `required`, plus activations and CUDA's overhead.
        limit: What vLLM takes while it's awake. It fills any spare room with more KV cache.
        host: The pinned host memory that holds its weights while the worker trains. 0 if it never sleeps.
        is_shared: Whether it runs on a worker's GPU.
    """

    required: int = 0
    peak: int = 0
    limit: int = 0
    host: int = 0
    is_shared: bool = False

    def compute_worker_peak(self, worker: Memory) -> int:
        """Returns the peak on a worker's GPU, whether it's training or the engine is generating."""
        if not self.is_shared:
            return worker.peak
        if self.host:
            return max(worker.peak, worker.required + self.limit) + CUDA_BYTES
        return worker.peak + self.limit + CUDA_BYTES

    def describe(self) -> str:
        """Describes the needed and the available memory."""
        place = "a worker's GPU" if self.is_shared else "a dedicated GPU"
        return f"vLLM needs {format_gib(self.peak)} of the {format_gib(self.limit)} GiB that it gets on {place}"


def estimate_engine_memory(config: TrainConfig, module: LossModule, machines: Machines) -> EngineMemory:
    """Estimates the memory that a run's rollout engines need. `module` doesn't need its weights loaded."""
    if not (config.rollout and machines.engine_gpu_bytes):
        return EngineMemory()
    setting = config.rollout.engine.get("dtype", "auto")
    options = {**config.rollout.engine, "revision": config.model.revision}
    has_bf16 = machines.gpu is None or machines.gpu.capability >= (8, 0)
    dtype = choose_engine_dtype(setting, config.model.path, options, on_gpu=True, has_bf16=has_bf16, for_rollouts=True)
    arguments = {**config.rollout.engine, "dtype": dtype, "max_model_len": config.max_seq_len}
    unquantized = module.model.config.to_dict() | {"dtype": "bfloat16", "quantization_config": {}}
    model = estimate_footprint(unquantized, 2 * sum(weight.numel() for weight in module.parameters()), arguments)
    needs = EngineNeeds((model,), machines.engine_gpu_share * ROLLOUT_GPU_SHARE).apply_limits(arguments)
    required = round(needs.count_gpu_bytes(count_engine_gpus(arguments)) - arguments.get("cpu_offload_gb", 0) * 2**30)
    peak = required + round(ACTIVATION_SHARE * machines.engine_gpu_bytes) + CUDA_BYTES
    limit = round(needs.gpu_memory_utilization * machines.engine_gpu_bytes)
    if needs.kv_cache_memory_bytes:  # vLLM then ignores its share
        limit = min(peak, machines.engine_gpu_bytes)
    is_shared = machines.engine_gpu_share < 1
    host = _estimate_pinned_bytes(module, model.weight_bytes) if is_shared and not config.rollout.max_staleness else 0
    return EngineMemory(required, peak, limit, host, is_shared)


def _estimate_pinned_bytes(module: LossModule, weight_bytes: int) -> int:
    """Returns the host memory of a sleeping engine's weights. vLLM pins a copy of each segment of VRAM, which PyTorch
    rounds up to a power of two."""
    elements: Counter[str] = Counter()
    for name, weight in module.named_parameters():
        elements[".".join(_FUSED.get(part, part) for part in name.split("."))] += weight.numel()
    sizes = [weight_bytes * count // elements.total() for count in elements.values()]
    return sum(size * 32 // 20 if size in _SHARED_SEGMENT_SIZES else 2 ** (size - 1).bit_length() for size in sizes)
