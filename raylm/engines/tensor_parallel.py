"""Chooses the smallest tensor parallelism that fits an engine's weights and KV cache.

It's only an estimate, so a model that seems too large gets a warning, and vLLM has the last word.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from raylm.cluster.hardware import Hardware
from raylm.config.engine import PARALLEL_SIZES, spans_nodes
from raylm.engines.defaults import CUDA_BYTES, VLLM_GPU_SHARE
from raylm.engines.footprint import ModelFootprint, read_footprint
from raylm.storage.filesystem import format_path
from raylm.utils.formatting import format_count, format_gib

logger = logging.getLogger(__name__)

_SIZES = (1, 2, 4, 8, 16, 32, 64)
"""vLLM pads the vocabulary to a multiple of 64, so other sizes rarely divide it."""
ACTIVATION_SHARE = 0.05
"""Share of a GPU for activations and CUDA graphs. vLLM's default batches grow with the GPU."""


@dataclass(frozen=True, slots=True)
class EngineNeeds:
    """Everything that determines an engine's VRAM. Attributes other than `models` are vLLM's arguments."""

    models: tuple[ModelFootprint, ...]
    gpu_memory_utilization: float = VLLM_GPU_SHARE
    kv_cache_memory_bytes: int = 0

    def apply_limits(self, arguments: Mapping[str, Any]) -> Self:
        """Returns a copy with the limits in an engine's arguments. Text, such as `4G`, is left to vLLM's parser."""
        keys = ("gpu_memory_utilization", "kv_cache_memory_bytes")
        return replace(self, **{key: arguments[key] for key in keys if isinstance(arguments.get(key), int | float)})

    def can_split(self, size: int) -> bool:
        """Returns whether vLLM accepts this size, which a draft model shares with its target."""
        return all(model.can_split(size) for model in self.models)

    def count_gpu_bytes(self, size: int) -> float:
        """Returns the weights and KV cache on each of `size` GPUs."""
        cache_bytes = self.kv_cache_memory_bytes or sum(model.count_cache_bytes(size) for model in self.models)
        return sum(model.weight_bytes for model in self.models) / size + cache_bytes


@dataclass(frozen=True, slots=True)
class Split:
    """A `tensor_parallel_size`, and what it was chosen for."""

    size: int = 1
    needs: EngineNeeds | None = None

    @property
    def arguments(self) -> dict[str, int]:
        """The engine arguments that differ from vLLM's defaults."""
        return {"tensor_parallel_size": self.size} if self.size > 1 else {}


def has_own_layout(engine: Mapping[str, Any]) -> bool:
    """Returns whether the user has already said where an engine's weights go."""
    return any(engine.get(key) for key in (*PARALLEL_SIZES, "cpu_offload_gb"))


def plan_split(
    folder: str,
    arguments: Mapping[str, Any],
    hardware: Hardware,
    *,
    num_replicas: int = 1,
    max_gpus: float = _SIZES[-1],
    running: Split | None = None,
) -> Split:
    """Returns and logs the tensor parallelism for a model on GPUs.

    Args:
        folder: The model's folder, URI or Hub ID.
        arguments: Engine arguments under vLLM's names, including `dtype`, `max_model_len` and `speculative_config`.
        running: The split of the engine that this one replaces. It's kept unless the needs have changed, because free
            memory varies, and another size would restart the replicas.
    """
    name = format_path(folder)
    needs = _read_needs(folder, arguments, has_bf16=hardware.gpu is None or hardware.gpu.capability >= (8, 0))
    if running and (needs is None or needs == running.needs or (not hardware.gpu and needs.can_split(running.size))):
        logger.info("%s: keeping engine.tensor_parallel_size=%d", name, running.size)
        return running
    if not (hardware.gpu and needs):
        if hardware.can_grow or sum(hardware.total_gpus) > 1:
            message = "%s: using one GPU, since the %s size is unknown (for more, set engine.tensor_parallel_size)"
            logger.info(message, name, "model's" if hardware.gpu else "GPUs'")
        return Split(1, needs)
    nodes = [sum(hardware.total_gpus)] if spans_nodes(arguments) else hardware.total_gpus
    sizes = _list_sizes(needs, nodes, 1 if hardware.can_grow else num_replicas, max_gpus)
    share = needs.gpu_memory_utilization - ACTIVATION_SHARE
    room = max(0, hardware.gpu.memory_bytes * share - CUDA_BYTES)
    # If another program has filled one GPU, taking more of them only makes it likelier to get that one.
    limits = (room, hardware.gpu.idle_bytes * share - CUDA_BYTES)
    size = next((size for limit in limits for size in sizes if needs.count_gpu_bytes(size) <= limit), sizes[-1])
    amounts = (
        f"its weights and KV cache need {format_gib(needs.count_gpu_bytes(size))} GiB per GPU, "
        f"and each {hardware.gpu.name} has room for {format_gib(room)} GiB"
    )
    if needs.count_gpu_bytes(size) > room:
        remedy = "If it fails to start, quantize it, lower max_model_len or num_replicas, or free up more GPUs."
        logger.warning("%s may not fit on %s: %s. %s", name, format_count(size, "GPU"), amounts, remedy)
    elif size > 1:
        logger.info("%s: using engine.tensor_parallel_size=%d: %s", name, size, amounts)
    return Split(size, needs)


def _list_sizes(needs: EngineNeeds, nodes: Sequence[int], num_replicas: int, max_gpus: float) -> list[int]:
    """Returns the possible tensor-parallel sizes in ascending order, given each node's GPU count in `nodes`."""
    sizes = [size for size in _SIZES if size <= max_gpus and needs.can_split(size)]
    return [size for size in sizes if sum(num_gpus // size for num_gpus in nodes) >= num_replicas] or [1]


def _read_needs(folder: str, arguments: Mapping[str, Any], *, has_bf16: bool) -> EngineNeeds | None:
    target = read_footprint(folder, arguments, has_bf16=has_bf16)
    if target is None:
        return None
    draft = None
    speculation = arguments.get("speculative_config")
    if isinstance(speculation, Mapping) and speculation.get("model"):
        shared = {key: arguments.get(key) for key in ("dtype", "kv_cache_dtype", "max_model_len")}
        draft = read_footprint(speculation["model"], {**shared, **speculation}, has_bf16=has_bf16)
    return EngineNeeds((target, draft) if draft else (target,)).apply_limits(arguments)
