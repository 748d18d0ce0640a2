"""Decides what fits in host memory: QLoRA's experts until they are quantized, and a checkpoint's copy of the state.

The workers decide, because a restart can bring different nodes or a different number of workers.
"""

import logging
import socket
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch.distributed as dist

from raylm.config.train import TrainConfig
from raylm.models.experts.quantized import list_expert_matrices
from raylm.models.load import build_meta_model, read_stored_dtype
from raylm.trainer.job import WorkerJob
from raylm.utils.cores import read_free_host_bytes, read_host_bytes
from raylm.utils.formatting import format_gib

logger = logging.getLogger(__name__)

_RAY_RESERVE_RATIO = 0.05
"""Ray kills workers when less than this fraction of a node's memory is free."""
_HOST_SHARE_OF_EXPERTS = 0.8
"""Fraction of a rank's host memory that experts may take before they are quantized."""


@dataclass(frozen=True, slots=True)
class RankMemory:
    """The host memory of a rank, in bytes.

    Attributes:
        node_free: Free host memory, which all ranks of the node share.
        host_reserved: The rank's share of the node's host memory. All of it, unless other runs use the node too.
    """

    node: str
    node_free: float
    host_reserved: float


def choose_experts_folder(job: WorkerJob, host_share: float, *, rank: int, world_size: int) -> Path | None:
    """Returns a folder for QLoRA's unquantized experts, or None if they fit in host memory.

    Experts are four times as large before quantization. All ranks must call it before loading the model.
    """
    config = job.config
    num_weights = _count_quantized_expert_weights(config)
    if not num_weights:
        return None
    num_bytes = num_weights * read_stored_dtype(config.model).itemsize
    ranks = [measure_rank_memory(host_share)] * world_size
    if world_size > 1:
        dist.all_gather_object(ranks, ranks[0])
    limit_bytes = find_host_limit(ranks)
    num_shards = 1
    if config.shards_weights:  # a rank copies only its own experts
        num_shards = config.fsdp.shard_size or world_size
    if num_bytes / num_shards <= _HOST_SHARE_OF_EXPERTS * limit_bytes:
        return None
    if rank == 0:
        logger.info(
            "The experts need %s GiB before quantization, but each rank has %s GiB of host memory. If the model's "
            "files store them separately, each rank needs that much disk space in %s while it loads.",
            format_gib(num_bytes),
            format_gib(limit_bytes),
            job.run_dir.path,
        )
    return job.run_dir.path


def fits_in_host_memory(num_bytes: int, *, world_size: int, host_share: float = 1.0) -> bool:
    """Returns whether all ranks can allocate `num_bytes` at once, and still have that much free for later steps.

    All ranks must call it, and get the same answer.

    Args:
        host_share: This rank's share of the node. The other runs there may allocate as much at the same moment.
    """
    ranks = [(measure_rank_memory(1.0), num_bytes, host_share)] * world_size
    if world_size > 1:
        dist.all_gather_object(ranks, ranks[0])
    needed = Counter[str]()
    shares = defaultdict[str, float](float)
    for rank, rank_bytes, share in ranks:
        needed[rank.node] += rank_bytes
        shares[rank.node] = min(1.0, shares[rank.node] + share)
    return all(
        2 * needed[rank.node] <= shares[rank.node] * (rank.node_free - _RAY_RESERVE_RATIO * rank.host_reserved)
        for rank, _, _ in ranks
    )


def measure_rank_memory(host_share: float) -> RankMemory:
    """Returns the memory that this process can use now."""
    return RankMemory(socket.gethostname(), read_free_host_bytes(), read_host_bytes() * host_share)


def find_host_limit(ranks: Sequence[RankMemory]) -> float:
    """Returns the host memory available to the rank with the least, in bytes."""
    ranks_by_node = Counter(rank.node for rank in ranks)
    return min(min(rank.node_free / ranks_by_node[rank.node], rank.host_reserved) for rank in ranks)


def _count_quantized_expert_weights(config: TrainConfig) -> int:
    """Returns how many expert weights a run quantizes, which is 0 unless it uses QLoRA.

    Raises:
        ModelError: The model can't be built from its configuration.
    """
    if not config.method.quantized:
        return 0
    model = build_meta_model(config.model)
    return sum(getattr(experts, name).numel() for experts, name in list_expert_matrices(model))
