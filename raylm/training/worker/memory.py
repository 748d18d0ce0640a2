"""Measures the memory that the ranks may use, and decides what depends on it: `training.gradient_checkpointing=auto`,
and where the experts of QLoRA wait until they are quantized.

Workers decide, because the driver may have no GPU, and because a restart can bring other nodes or another number of
workers. Rank 0 plans for the smallest GPU and the fullest node.
"""

import logging
import math
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
import torch.distributed as dist

from raylm.config.train import TrainConfig
from raylm.models.load import read_stored_dtype
from raylm.training.job import NodeShare, WorkerJob
from raylm.training.method_checks import count_quantized_expert_weights
from raylm.training.planning.checkpointing import CheckpointingChoice, MemoryLimits, choose_checkpointing
from raylm.utils.formatting import format_gib

logger = logging.getLogger(__name__)

_CGROUP_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
"""Files with the memory limit of a container, in versions 2 and 1 of cgroups."""
_HOST_SHARE_WITH_ENGINES = 0.5
"""Engines, reward models and the copy of the reference weights get their host memory later."""
_HOST_SHARE_OF_EXPERTS = 0.8
"""Fraction of a rank's host memory that experts may take before they are quantized."""


@dataclass(frozen=True, slots=True)
class RankMemory:
    """The memory of a rank before it loads the model, in bytes.

    gpu: what it may use of its GPU. None on a CPU.
    node_free: free host memory, which all ranks of the node share.
    host_reserved: its part of the node's host memory, if other runs use the node too.
    """

    node: str
    gpu: float | None
    node_free: float
    host_reserved: float


def resolve_checkpointing(
    config: TrainConfig, device: torch.device, precision: str, share: NodeShare, *, rank: int, world_size: int
) -> TrainConfig:
    """Returns the configuration with a value in place of `training.gradient_checkpointing=auto`, and logs the choice.

    All ranks must call it before they load the model, and get the same value. Raises ModelError.
    """
    if config.training.gradient_checkpointing != "auto":
        return config
    ranks = _measure_all_ranks(device, share, world_size)
    choices: list[CheckpointingChoice | None] = [None]
    if rank == 0:
        limits = find_limits(ranks, has_engines=config.rollout is not None)
        choices = [_choose_and_log(_describe_attempt(config, world_size), limits, precision)]
    if world_size > 1:
        dist.broadcast_object_list(choices, src=0, device=device)
    assert choices[0] is not None
    return config.replace_checkpointing(choices[0].setting)


def choose_experts_folder(
    job: WorkerJob, device: torch.device, share: NodeShare, *, rank: int, world_size: int
) -> Path | None:
    """Returns the run directory if the experts of QLoRA do not fit into host memory before they are quantized, else
    None. They need four times the memory then. All ranks must call it before they load the model."""
    config = job.config
    num_weights = count_quantized_expert_weights(config)
    if not num_weights:
        return None
    num_bytes = num_weights * read_stored_dtype(config.model).itemsize
    limits = find_limits(_measure_all_ranks(device, share, world_size), has_engines=False)
    num_shards = 1
    if config.shards_weights:  # a rank copies only its own experts
        num_shards = config.fsdp_or_default.shard_size or world_size
    if num_bytes / num_shards <= _HOST_SHARE_OF_EXPERTS * limits.host:
        return None
    if rank == 0:
        logger.info(
            "The experts need %s GiB before they are quantized, and a rank has %s GiB of host memory. If the model's "
            "files store them separately, each rank needs that much disk space in %s while it loads.",
            format_gib(num_bytes),
            format_gib(limits.host),
            job.run.path,
        )
    return job.run.path


def _measure_all_ranks(device: torch.device, share: NodeShare, world_size: int) -> list[RankMemory]:
    ranks = [measure_rank_memory(device, share)] * world_size
    if world_size > 1:
        dist.all_gather_object(ranks, ranks[0])
    return ranks


def measure_rank_memory(device: torch.device, share: NodeShare) -> RankMemory:
    """Returns the memory that this process can use now."""
    gpu = None
    if device.type == "cuda":
        free, total = torch.cuda.mem_get_info(device)
        gpu = min(free, total * share.gpu)
    host = psutil.virtual_memory()
    container = _read_container_limit()
    reserved = min(host.total, container) * share.host
    return RankMemory(socket.gethostname(), gpu, min(host.available, container), reserved)


def find_limits(ranks: Sequence[RankMemory], *, has_engines: bool) -> MemoryLimits:
    """Returns the memory that every rank has."""
    ranks_by_node = Counter(rank.node for rank in ranks)
    host = min(min(rank.node_free / ranks_by_node[rank.node], rank.host_reserved) for rank in ranks)
    if has_engines:
        host *= _HOST_SHARE_WITH_ENGINES
    return MemoryLimits(min((rank.gpu for rank in ranks if rank.gpu is not None), default=None), host)


def _read_container_limit() -> float:
    for file in _CGROUP_LIMITS:
        with suppress(OSError, ValueError):  # no such file, or `max`
            return int(file.read_text())
    return math.inf


def _describe_attempt(config: TrainConfig, world_size: int) -> TrainConfig:
    """Returns the configuration that the planner needs for these workers."""
    training = config.training
    if config.objective.is_online or not config.data.train:  # rollouts and sessions can accumulate gradients anyway
        training = training.model_copy(update={"global_batch_size": 2 * world_size * training.micro_batch_size})
    cluster = config.cluster.model_copy(update={"num_workers": world_size})
    return config.model_copy(update={"training": training, "cluster": cluster})


def _choose_and_log(config: TrainConfig, limits: MemoryLimits, precision: str) -> CheckpointingChoice:
    choice = choose_checkpointing(config, limits, precision)
    level = logging.INFO if choice.is_certain else logging.WARNING
    logger.log(level, "training.gradient_checkpointing=auto uses %s", choice.describe())
    return choice
