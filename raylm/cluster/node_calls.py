"""Runs functions and actors on specific nodes of the connected cluster, and collects the results."""

import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, TypeVar

from raylm.errors import ClusterError

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

logger = logging.getLogger(__name__)

T = TypeVar("T")

_WAIT_NOTICE_S = 30
"""Seconds between log lines about a node that hasn't responded yet."""


def call_on_nodes(nodes: Iterable[str], function: Callable[..., T], *arguments: Any) -> dict[str, T]:
    """Calls a function on each of the nodes with the given ids.

    Waits as long as a node is alive, because installing a runtime_env can take minutes.

    Returns:
        The results by node id. Nodes that have left the cluster are omitted.

    Raises:
        ClusterError: A node fails to install the runtime_env.
    """
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    remote = ray.remote(num_cpus=0, max_retries=0)(function)
    calls = {
        node: remote.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False)).remote(*arguments)
        for node in nodes
    }
    names = {node["NodeID"]: f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})" for node in ray.nodes()}
    results = {}
    for node, call in calls.items():
        where = f"node {names.get(node, node)}"
        while not ray.wait([call], timeout=_WAIT_NOTICE_S)[0]:
            logger.info("waiting for %s, which may still be installing the runtime_env", where)
        try:
            results[node] = ray.get(call)
        except (ray.exceptions.NodeDiedError, ray.exceptions.TaskUnschedulableError):
            logger.warning("Skipping %s, which has left the cluster.", where)
        except ray.exceptions.RuntimeEnvSetupError as error:
            remedy = "See runtime_env_setup-*.log in Ray's logs on that node."
            raise ClusterError(where, "could not install the runtime_env.", remedy) from error
    return results


def start_actor(node: str, kind: type, *arguments: Any, **options: object) -> "ActorHandle":
    """Starts an actor on the given node. It reserves no CPU and exits with this process.

    Args:
        options: Ray actor options, such as `max_restarts`.
    """
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    on_node = NodeAffinitySchedulingStrategy(node, soft=False)
    return ray.remote(num_cpus=0)(kind).options(scheduling_strategy=on_node, **options).remote(*arguments)


def get_results(references: "Iterable[ObjectRef]") -> list[Any]:
    """Returns the results of Ray tasks. If a task failed, raises its original error instead of Ray's wrapper."""
    import ray

    try:
        return list(ray.get(list(references)))
    except ray.exceptions.RayTaskError as error:
        raise (error.cause if isinstance(error.cause, Exception) else error) from None


def list_other_nodes() -> list[dict[str, Any]]:
    """Returns Ray's description of every node except this one."""
    import ray

    here = ray.get_runtime_context().get_node_id()
    return [node for node in ray.nodes() if node["Alive"] and node["NodeID"] != here]
