"""What training, sweeps and serving do while a busy cluster has no room for them: say so, and eventually give up.

Ray itself waits silently and forever. Each of its libraries has its own way to tell a process that has no resources
from one that's slow to start, so the caller says what's missing.
"""

import time

from raylm.cluster.placement import Demand, find_shortage, list_free_nodes, list_nodes
from raylm.errors import ClusterError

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
        remedy = f"See what holds its resources with `ray status`, or raise start_timeout_s. {missing.remedy}"
        return ClusterError(missing.where, problem, remedy)


def describe_wait(missing: Demand) -> str:
    """Returns a progress text such as `waiting for 2 workers with 1 CPU and 1 GPU each`."""
    return f"waiting for {missing.describe()}"


def has_room(demand: Demand) -> bool:
    """Returns whether the connected cluster's free resources could run these processes now."""
    return find_shortage([demand], list_free_nodes(list_nodes())) is None
