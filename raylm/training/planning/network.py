"""Warns if a run's GPUs would mostly wait for the network between their nodes. Its speed is assumed, not measured."""

import logging
import math

from raylm.training.data.workload import Workload
from raylm.training.planning.duration import estimate_min_seconds
from raylm.training.planning.search import LayoutEstimate
from raylm.training.planning.step_time import NETWORK_BYTES_PER_S, count_transfer_bytes
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

_NETWORK_GBIT_PER_S = round(8 * NETWORK_BYTES_PER_S / 1e9)
_BF16 = 2


def warn_about_network(estimate: LayoutEstimate, workload: Workload) -> None:
    """Warns if a step's transfers take over twice as long as its computation, which at best overlaps with them."""
    config = estimate.config
    workers = config.cluster.max_workers
    node_workers = estimate.machines.count_node_workers(workers)
    if not estimate.machines.use_gpu or workers == node_workers or config.objective.is_online:
        return
    module = estimate.estimator.module
    tokens = workload.count_step_tokens(config)
    gradient_bytes = _BF16 * sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)
    step_bytes: float = 2 * gradient_bytes  # an all-reduce sends them twice
    remedy = "raise global_batch_size or use fewer nodes"
    if config.shards_weights and (config.fsdp.shard_size or workers) > node_workers:
        num_micro_batches = math.ceil(tokens / (workers * workload.describe_micro_batch(config).tokens))
        step_bytes = num_micro_batches * count_transfer_bytes(config, module)
        remedy = "shard only within each node with fsdp.shard_size, if the run fits on one"
    flops = module.count_flops(tokens=tokens, loss_tokens=tokens)
    compute_s = estimate_min_seconds(flops, estimate.machines, precision=estimate.estimator.precision, workers=workers)
    needed_gbit_per_s = 8 * step_bytes / 1e9 / compute_s
    if needed_gbit_per_s > 2 * _NETWORK_GBIT_PER_S:
        warn_once(
            logger,
            f"The GPUs may mostly wait for the network: A100s would need about {needed_gbit_per_s:,.0f} Gbit/s per "
            f"node, and be busy {_NETWORK_GBIT_PER_S / needed_gbit_per_s:.0%} of the time at {_NETWORK_GBIT_PER_S}. "
            f"If your network is too slow, {remedy} (docs/multi-gpu.md#scale-to-two-nodes).",
        )
