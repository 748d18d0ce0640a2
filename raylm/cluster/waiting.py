"""What training, sweeps and serving do while a busy cluster has no room for them: say so, and eventually give up.

Ray itself waits silently and forever. Each of its libraries has its own way to tell a process that has no resources
from one that's slow to start, so the caller says what's missing.
"""

import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

from raylm.cluster.connection import is_connected
from raylm.cluster.placement import Demand, Node, can_grow, find_shortage, list_free_nodes, list_nodes
from raylm.errors import ClusterError
from raylm.utils.activity import report_activity

logger = logging.getLogger(__name__)

_SHORT_WAIT_S = 10.0
"""How long a command waits for resources before it says so."""


class ResourceWait:
    """Times a wait for resources, from its creation or the last `restart`."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self.restart()

    def restart(self) -> None:
        """Starts over, because the wait has ended or made progress."""
        self._started = time.monotonic()

    @property
    def waited_s(self) -> float:
        """Seconds since the wait began."""
        return time.monotonic() - self._started

    @property
    def is_long(self) -> bool:
        """Whether the user should hear about the wait (`describe_wait`)."""
        return self.waited_s >= _SHORT_WAIT_S

    @property
    def is_overdue(self) -> bool:
        """Whether it's time to give up (`make_error`)."""
        return self.waited_s >= self._timeout_s

    def make_error(self, missing: Demand) -> ClusterError:
        """Returns the error for an overdue wait, with the demand's setting and advice."""
        problem = f"the cluster didn't provide {missing.describe()} within {self._timeout_s:g} s."
        remedy = f"See what holds its resources with `ray status`, or raise start_timeout_s. {missing.remedy}".strip()
        if kind := missing.placement.accelerator_type:
            remedy += f" An autoscaler only starts node types that declare the resource accelerator_type:{kind}."
        return ClusterError(missing.where, problem, remedy)


def describe_wait(missing: Demand) -> str:
    """Returns a progress text such as `waiting for 2 workers with 1 CPU and 1 GPU each`."""
    return f"waiting for {missing.describe()}"


def has_room(demand: Demand) -> bool:
    """Returns whether the connected cluster's free resources could run these processes now."""
    return find_shortage([demand], list_free_nodes(list_nodes())) is None


@contextmanager
def hold_gpu_node(demand: Demand, timeout_s: float) -> Iterator[bool]:
    """Keeps a GPU node running while the block plans from it. If there's none, asks the autoscaler for one first.

    Yields False, and does nothing, if the demand has no GPU or the cluster can't grow.

    Raises:
        ClusterError: No node arrives in time.
    """
    if not (demand.resources.get("GPU") and is_connected() and can_grow(list_nodes())):
        yield False
        return
    node = request_node(replace(demand, count=1), timeout_s)
    # One byte keeps the autoscaler from removing the node as idle, and leaves its GPUs and CPUs free for the plan.
    with _reserve({"memory": 1}, {"ray.io/node-id": node.id}):
        yield True


def request_node(demand: Demand, timeout_s: float) -> Node:
    """Returns a matching node with GPUs, or with CPUs if the demand has none. If none is running, asks the autoscaler.

    Raises:
        ClusterError: No node arrives in time.
    """
    resource = "GPU" if demand.resources.get("GPU") else "CPU"

    def find_node() -> Node | None:
        return next((node for node in demand.placement.select(list_nodes()) if node.resources.get(resource)), None)

    if node := find_node():
        return node
    logger.info("No matching %s node is running, so raylm asks Ray for %s.", resource, demand.describe())
    wait = ResourceWait(timeout_s)
    with _reserve({**demand.resources, **demand.placement.bundle}, demand.placement.label_selector):
        report_activity(describe_wait(demand))
        while not (node := find_node()):  # another job may get its resources first, so don't wait for them
            if wait.is_overdue:
                raise wait.make_error(demand)
            time.sleep(1)
    report_activity("")
    return node


@contextmanager
def _reserve(bundle: dict[str, float], labels: Mapping[str, str]) -> Iterator[None]:
    from ray.util import placement_group, remove_placement_group

    group = placement_group([bundle], bundle_label_selector=[dict(labels)])
    try:
        yield
    finally:
        remove_placement_group(group)
