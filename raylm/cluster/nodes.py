"""Tells planners which nodes a command would run on, without starting Ray."""

import os

from raylm.cluster.connection import connect_to_ray, would_start_ray
from raylm.cluster.gpus import list_avoided_gpus, read_visible_gpus
from raylm.cluster.local_ray import count_usable_gpus
from raylm.cluster.placement import ACCELERATOR_LABEL, ACCELERATOR_PREFIX, Node, list_nodes
from raylm.cluster.ray_internals import detect_gpu_type
from raylm.utils.cores import count_cores


def find_nodes(address: str | None) -> list[Node]:
    """Returns the live nodes of the cluster that `connect_to_ray` would use, or this machine if there's none.

    Leaves no new connection open, so the caller can still connect with its own options.

    Raises:
        ClusterError: The cluster can't be reached.
    """
    if not would_start_ray(address):
        with connect_to_ray(address):
            return list_nodes()
    resources = {"CPU": count_cores(), "GPU": count_usable_gpus()}
    if resources["GPU"]:
        resources["GPU"] -= len(list_avoided_gpus(read_visible_gpus(), os.environ))
    if resources["GPU"] and (gpu_type := detect_gpu_type()):
        return [Node({**resources, f"{ACCELERATOR_PREFIX}{gpu_type}": 1}, {ACCELERATOR_LABEL: gpu_type}, is_local=True)]
    return [Node(resources, is_local=True)]
