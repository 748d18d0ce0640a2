"""Estimates a GPU step's time, from which the planner chooses micro-batch sizes, checkpointing and compilation.

A micro-batch takes about as long as the slowest of three things that overlap: the GPU's work, Python's kernel launches,
and communication. The first two are fitted to runs on one H200 (benchmarks/results/gpu.json). Other GPUs' speeds and
all links' are assumed, because measuring a GPU would leave a CUDA context on it for the whole run. So the result is
rough, and `raylm plan` shows a range instead (duration.py).
"""

import math
from dataclasses import dataclass

from raylm.config.train import TrainConfig
from raylm.models.nf4 import count_original_elements
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.objectives.module import LossModule
from raylm.trainer.micro_batches import estimate_packing, find_obstacle, make_packing_options
from raylm.training.data.workload import Workload
from raylm.training.planning.duration import BLOCK_LAUNCH_S, count_extra_flops
from raylm.training.planning.hardware import Machines
from raylm.training.planning.memory import NF4, get_offloading

NETWORK_BYTES_PER_S = 100e9 / 8
_PCIE_BYTES_PER_S = 15e9
_BF16 = 2
_MATMUL_SHARE = 0.5
"""The share of its matmul speed that a GPU reaches in a block, fitted to LoRA's large steps on the H200."""
_FP32_SLOWDOWN = 10
_EXPOSED_SHARE = 0.1
"""The share of the two shorter parts that doesn't overlap. So less recomputation still wins when the network is assumed
to be the limit, which it may not be."""
_GRADIENT_BYTES = 24
"""Memory traffic per trained fp32 weight in a micro-batch: rounding it, widening its gradient, and accumulating."""
_RECOMPUTED_LAUNCHES = 0.4
"""The share of a block's kernels that gradient checkpointing launches again."""


@dataclass(frozen=True, slots=True)
class StepTime:
    """The overlapping parts of a step, in seconds."""

    gpu_s: float
    launch_s: float
    transfer_s: float

    @property
    def total_s(self) -> float:
        """The time of the whole step."""
        *shorter, longest = sorted((self.gpu_s, self.launch_s, self.transfer_s))
        return longest + _EXPOSED_SHARE * sum(shorter)


@dataclass(frozen=True, slots=True)
class _Speeds:
    """What a GPU reaches in 16-bit matmuls, in its own memory, and with the other GPUs of its node."""

    flops_per_s: float
    memory_bytes_per_s: float
    link_bytes_per_s: float


_A100 = _Speeds(250e12, 1.7e12, 200e9)
_H100 = _Speeds(700e12, 2.8e12, 350e9)
_RTX_4090 = _Speeds(150e12, 0.9e12, _PCIE_BYTES_PER_S)
_NVLINK_SPEEDS = {(8, 0): _A100, (9, 0): _H100, (10, 0): _H100, (10, 3): _H100}
"""Data center GPUs by compute capability. Any other counts as an RTX 4090."""


def estimate_step_time(
    config: TrainConfig,
    module: LossModule,
    workload: Workload,
    machines: Machines,
    *,
    precision: str,
    computed_ratio: float,
) -> StepTime:
    """Returns the time of an average step's micro-batches, without the loss.

    Args:
        config: The settings, with `auto` resolved.
        computed_ratio: From `estimate_computed_ratio`, which is slow enough to be worth reusing.
    """
    assert machines.gpu
    speeds = _NVLINK_SPEEDS.get(machines.gpu.capability, _RTX_4090)
    tokens = workload.count_step_tokens(config) / config.cluster.max_workers
    num_micro_batches = math.ceil(tokens * computed_ratio / workload.describe_micro_batch(config).tokens)

    token_flops = module.count_flops(tokens=computed_ratio, loss_tokens=0)
    token_flops += count_extra_flops(module, config, workload.table.lengths, computed_ratio=computed_ratio)
    flops_per_s = _MATMUL_SHARE * speeds.flops_per_s / (_FP32_SLOWDOWN if precision == "fp32" else 1)
    weight_bytes = 2 * _BF16 * _count_weights(module) + _GRADIENT_BYTES * _count_trained(module)
    gpu_s = tokens * token_flops / flops_per_s + num_micro_batches * weight_bytes / speeds.memory_bytes_per_s

    interval = config.training.checkpointing_interval
    block_s = BLOCK_LAUNCH_S * (1 + _RECOMPUTED_LAUNCHES / interval if interval else 1)
    launch_s = num_micro_batches * len(get_decoder_blocks(module.model)) * block_s

    transfer_s = num_micro_batches * count_transfer_bytes(config, module) / _find_link_speed(config, machines, speeds)
    return StepTime(gpu_s, launch_s, transfer_s)


def estimate_computed_ratio(config: TrainConfig, module: LossModule, workload: Workload) -> float:
    """Returns the share of the tokens that's computed. Smaller micro-batches repeat shared prefixes more often."""
    if find_obstacle(config, unwrap_model(module.model)):
        return 1.0
    if config.objective.is_online:
        return workload.estimate_rollout_sharing(config)
    options = make_packing_options(config, module.model.config, shares_prefixes=True)
    return estimate_packing(workload.table, workload.order, options).computed_ratio


def count_transfer_bytes(config: TrainConfig, module: LossModule) -> float:
    """Returns the bytes that a rank exchanges for each micro-batch. Unsharded gradients are sent once per step."""
    gradient_bytes = _BF16 * _count_trained(module)
    if config.shards_weights:  # both passes gather the weights
        return 2 * (NF4 if config.method.quantized else _BF16) * _count_weights(module) + gradient_bytes
    return gradient_bytes if config.strategy == "deepspeed" and config.deepspeed.stage == 2 else 0


def _find_link_speed(config: TrainConfig, machines: Machines, speeds: _Speeds) -> float:
    """Returns the bytes per second of the slowest link that shards cross."""
    num_shards = config.fsdp.shard_size or config.cluster.max_workers
    if num_shards > machines.count_node_workers(num_shards):
        return NETWORK_BYTES_PER_S
    if any(get_offloading(config)):  # each rank copies only its own shard
        return min(speeds.link_bytes_per_s, num_shards * _PCIE_BYTES_PER_S)
    return speeds.link_bytes_per_s


def _count_weights(module: LossModule) -> int:
    return sum(count_original_elements(module).values())


def _count_trained(module: LossModule) -> int:
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
