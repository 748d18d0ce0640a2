"""Translates placement options for Ray, and checks that processes fit on the selected nodes.

Ray waits forever for a process it can't schedule, so each command checks its demands before starting anything. The
check uses each node's total resources, not what's currently free.
"""

import logging
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from raylm.cluster.connection import uses_local_ray
from raylm.cluster.gpus import check_unused_gpus
from raylm.cluster.ray_internals import matches_labels, read_free_resources
from raylm.errors import ClusterError, join_names
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

PlacementStrategy = Literal["PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"]

NODE_GROUP = "ray.io/node-group"
"""Label that KubeRay and `ray up` give to nodes. Clusters with this label may have an autoscaler."""
BUILT_IN_RESOURCES = ("CPU", "GPU", "memory", "object_store_memory")
ACCELERATOR_PREFIX = "accelerator_type:"
"""Prefix of the resource that Ray gives to each node with GPUs, such as `accelerator_type:H100`."""
ACCELERATOR_LABEL = "ray.io/accelerator-type"
_ACCELERATOR_AMOUNT = 0.001
"""Amount of the accelerator resource that Ray reserves for a process with an `accelerator_type`."""
_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True, eq=False)
class Node:
    """A cluster node and its total resources, keyed by Ray's resource names."""

    resources: Mapping[str, float]
    labels: Mapping[str, str] = field(default_factory=dict)
    id: str = ""
    is_local: bool = False
    """Whether raylm starts this node itself, with only the GPUs that PyTorch can use."""

    def count_slots(self, resources: Mapping[str, float]) -> int:
        """Returns the number of processes with these resources that the node can run."""
        counts = [sys.maxsize]
        for name, amount in resources.items():
            total = self.resources.get(name, 0)
            if name == "GPU" and 0 < amount < 1:  # a fraction must fit on a single GPU
                counts.append(int(total) * int(1 / amount + _ROUNDING))
            elif amount:
                counts.append(int(total / amount + _ROUNDING))
        return min(counts)


@dataclass(frozen=True, slots=True)
class Placement:
    """Where processes may run.

    Attributes:
        resources: Custom resources of each process.
        strategy: The placement group strategy, if any.
    """

    accelerator_type: str | None = None
    label_selector: Mapping[str, str] = field(default_factory=dict)
    resources: Mapping[str, float] = field(default_factory=dict)
    strategy: PlacementStrategy = "PACK"

    @property
    def selects_nodes(self) -> bool:
        """Whether this placement restricts which nodes can be used."""
        return bool(self.accelerator_type or self.label_selector or self.resources)

    @property
    def bundle(self) -> dict[str, float]:
        """Resources that Ray reserves for each process, apart from CPUs and GPUs."""
        if self.accelerator_type:
            return {**self.resources, f"{ACCELERATOR_PREFIX}{self.accelerator_type}": _ACCELERATOR_AMOUNT}
        return dict(self.resources)

    def to_options(self) -> dict[str, Any]:
        """Returns the arguments for `ray.remote`, Ray Data's `map_batches` and Serve's `ray_actor_options`."""
        options = {
            "accelerator_type": self.accelerator_type,
            "label_selector": dict(self.label_selector),
            "resources": dict(self.resources),
        }
        return {name: value for name, value in options.items() if value}

    def select(self, nodes: Iterable[Node]) -> list[Node]:
        """Returns the nodes with the requested accelerator and labels, and enough custom resources for one process."""
        candidates = [node for node in nodes if node.count_slots(self.bundle)]
        if not self.label_selector:
            return candidates
        return [node for node in candidates if matches_labels(node.labels, self.label_selector)]

    def count_groups(self, nodes: Iterable[Node], resources: Mapping[str, float], group_size: int = 1) -> int:
        """Returns the number of placement groups that the matching nodes can run.

        Args:
            resources: CPUs and GPUs of each process.
            group_size: Number of processes in a group.
        """
        slots = [node.count_slots({**resources, **self.bundle}) for node in self.select(nodes)]
        if self.strategy == "STRICT_PACK":
            return sum(count // group_size for count in slots)
        if self.strategy == "STRICT_SPREAD" and len(slots) >= group_size:
            slots.sort(reverse=True)  # each of the largest nodes can run only one process of a group
            return min(sum(slots[largest:]) // (group_size - largest) for largest in range(group_size))
        if self.strategy == "STRICT_SPREAD":
            return 0
        return sum(slots) // group_size

    def describe(self) -> str:
        """Returns the options that select nodes, such as `accelerator_type=L4, label_selector={team: a}`."""
        parts = []
        for name, value in self.to_options().items():
            text = value if isinstance(value, str) else f"{{{_join_pairs(value, ': ')}}}"
            parts.append(f"{name}={text}")
        return ", ".join(parts)

    def describe_owner(self) -> str:
        """Returns `the cluster has` or `the nodes with ... have`, to start a sentence about resources."""
        return f"the nodes with {self.describe()} have" if self.selects_nodes else "the cluster has"


@dataclass(frozen=True, slots=True)
class Demand:
    """Identical processes that must run at the same time.

    Attributes:
        noun: What to call a process in messages, such as `worker`.
        resources: CPUs and GPUs of each process, by Ray's names.
        where: The setting to blame in the error if the processes don't fit.
        remedy: The advice in that error.
        group_size: Number of processes in each placement group.
    """

    noun: str
    count: int
    resources: Mapping[str, float]
    placement: Placement
    where: str
    remedy: str
    group_size: int = 1

    @property
    def per_process(self) -> dict[str, float]:
        """CPUs, GPUs and custom resources of each process."""
        return {name: amount for name, amount in {**self.resources, **self.placement.resources}.items() if amount}

    def describe(self) -> str:
        """Returns a text such as `2 workers with 1 CPU and 1 GPU each on nodes with accelerator_type=L4`."""
        text = format_count(self.count, self.noun)
        if resources := {name: amount for name, amount in self.resources.items() if amount}:
            text += f" with {describe_resources(resources)}{' each' if self.count > 1 else ''}"
        if self.placement.selects_nodes:
            text += f" on nodes with {self.placement.describe()}"
        return text


@dataclass(frozen=True, slots=True)
class GpuAddress:
    """One GPU in a cluster, identified by its node and its entry in CUDA_VISIBLE_DEVICES."""

    node_id: str
    device: str

    def to_options(self, variables: Mapping[str, str]) -> dict[str, Any]:
        """Returns actor options that set `variables` and give the actor this GPU without reserving it."""
        visible = {"CUDA_VISIBLE_DEVICES": self.device, "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1"}
        return {
            "label_selector": {"ray.io/node-id": self.node_id},
            "runtime_env": {"env_vars": {**variables, **visible}},
        }


def locate_own_gpu() -> GpuAddress:
    """Returns the GPU that Ray has assigned to this actor."""
    import ray

    return GpuAddress(ray.get_runtime_context().get_node_id(), str(ray.get_gpu_ids()[0]))


def list_nodes() -> list[Node]:
    """Returns the connected cluster's live nodes."""
    import ray

    alive = [node for node in ray.nodes() if node["Alive"]]
    return [Node(node["Resources"], node["Labels"], node["NodeID"], is_local=uses_local_ray()) for node in alive]


def list_free_nodes(nodes: Iterable[Node]) -> list[Node]:
    """Returns the nodes with only their unreserved resources."""
    free = read_free_resources()
    return [replace(node, resources=free.get(node.id, {})) for node in nodes]


def can_grow(nodes: Iterable[Node]) -> bool:
    """Returns whether an autoscaler may add nodes to this cluster."""
    return any(node.labels.get(NODE_GROUP) for node in nodes)


def sum_resource(nodes: Iterable[Node], name: str) -> float:
    """Returns the total amount of a resource on these nodes."""
    return sum(node.resources.get(name, 0) for node in nodes)


def implies_gpus(placement: Placement, nodes: Sequence[Node]) -> bool:
    """Returns whether a placement names an accelerator, or matches a node that has a GPU."""
    selects_accelerator = not placement.label_selector.get(ACCELERATOR_LABEL, "!").startswith("!")
    return bool(placement.accelerator_type or selects_accelerator or sum_resource(placement.select(nodes), "GPU"))


def should_use_gpus(
    placement: Placement, nodes: Sequence[Node], *, noun: str, setting: str, values: tuple[str, str] = ("true", "false")
) -> bool:
    """Returns whether processes default to GPUs: they do if they have an `accelerator_type` or any matching node has a
    GPU. A GPU shortage never causes a CPU fallback. Warns if the selection leaves out all of the cluster's GPUs.

    Args:
        noun: What to call a process in messages.
        setting: The setting that chooses the device.
        values: The setting's values that select GPUs and CPUs.

    Raises:
        ClusterError: There's no GPU yet, but an autoscaler might add one (a request for CPUs could then rent a GPU node
            and leave its GPUs idle). Also raised if this machine has a GPU that the installed PyTorch can't use.
    """
    if implies_gpus(placement, nodes):
        return True
    selected = placement.select(nodes)
    owner = placement.describe_owner()
    for_gpus, for_cpus = (f"{setting}={value}" for value in values)
    if selected and sum_resource(nodes, "GPU"):
        logger.warning("%s no GPU now, so the %ss run on CPUs. To request GPUs, set %s.", owner, noun, for_gpus)
    elif can_grow(nodes):
        remedy = f"Set {for_gpus} to wait for GPUs, or {for_cpus} to run the {noun}s on CPUs."
        raise ClusterError(setting, f"{owner} no GPU now, but an autoscaler may add some.", remedy)
    elif any(node.is_local for node in selected):
        check_unused_gpus(setting, f"To use the CPU instead, set {for_cpus}.")
    return False


def plan_replicas(
    placement: Placement,
    nodes: Sequence[Node],
    *,
    count: int,
    cpus: float,
    gpus: int,
    use_gpu: bool | Literal["auto"] = "auto",
) -> Demand:
    """Returns what inference replicas reserve. Its `GPU` is 0 if they run on CPUs.

    Args:
        cpus: CPUs per replica.
        gpus: GPUs per replica, which count only if they're used.

    Raises:
        ClusterError: The replicas don't fit, or `use_gpu="auto"` can't decide (see `should_use_gpus`).
    """
    if use_gpu == "auto":
        use_gpu = should_use_gpus(placement, nodes, noun="replica", setting="use_gpu")
    resources = {"CPU": cpus, "GPU": gpus if use_gpu else 0}
    remedy = "Lower num_replicas or the replica size, or select other nodes."
    demand = Demand("replica", count, resources, placement, "num_replicas", remedy)
    raise_or_wait(find_shortage([demand], nodes), nodes)
    return demand


def find_shortage(demands: Sequence[Demand], nodes: Sequence[Node]) -> ClusterError | None:
    """Returns an error if the processes cannot run together, even if nothing else runs on the cluster."""
    selections = [set(demand.placement.select(nodes)) for demand in demands]
    for demand, selected in zip(demands, selections, strict=True):
        if not selected:
            problem = f"no node matches {demand.placement.describe()}. The cluster has {_describe_nodes(nodes)}."
            return ClusterError(f"{demand.noun}s", problem, "Change or remove these settings.")
    for demand, selected in zip(demands, selections, strict=True):
        rivals = [other for other, own_nodes in zip(demands, selections, strict=True) if own_nodes <= selected]
        if shortage := _compare_totals(demand, rivals, selected) or _compare_slots(demand, selected):
            return shortage
    return None


def raise_or_wait(shortage: ClusterError | None, nodes: Sequence[Node]) -> None:
    """Raises the error, if any. On an autoscaling cluster, logs it instead, since the caller's request will add
    nodes."""
    if shortage is None:
        return
    if not can_grow(nodes):
        raise shortage
    logger.warning("%s: %s Waiting for the cluster to add nodes.", shortage.where, shortage.problem)


def describe_resources(resources: Mapping[str, float]) -> str:
    """Returns a text such as `2 CPUs and 1 GPU`."""
    return " and ".join(_format_amount(name, amount) for name, amount in resources.items())


def _compare_totals(demand: Demand, rivals: Sequence[Demand], nodes: set[Node]) -> ClusterError | None:
    """Returns an error if the competing demands need more of a resource than the nodes have in total.

    Args:
        rivals: All demands that can run only on `nodes`, including `demand` itself.
    """
    for name in demand.per_process:
        users = [rival for rival in rivals if name in rival.per_process]
        needed = sum(user.count * user.per_process[name] for user in users)
        total = sum_resource(nodes, name)
        if needed > total + _ROUNDING:
            names = " and ".join(format_count(user.count, user.noun) for user in users)
            verb = "needs" if sum(user.count for user in users) == 1 else "need"
            problem = (
                f"{names} {verb} {_format_amount(name, needed)}, but {demand.placement.describe_owner()} {total:g}."
            )
            return ClusterError(demand.where, problem, demand.remedy)
    return None


def _compare_slots(demand: Demand, nodes: set[Node]) -> ClusterError | None:
    placement = demand.placement
    if placement.count_groups(nodes, demand.resources, demand.group_size) * demand.group_size >= demand.count:
        return None
    needed = f"{format_count(demand.count, demand.noun)} with {describe_resources(demand.per_process)} each"
    if placement.strategy.startswith("STRICT"):
        needed += f", placed by {placement.strategy}"
    sizes = Counter(
        describe_resources({name: node.resources.get(name, 0) for name in demand.per_process}) for node in nodes
    )
    problem = f"there is no room for {needed}: {placement.describe_owner()} {_join_node_counts(sizes)}."
    return ClusterError(demand.where, problem, demand.remedy)


def _describe_nodes(nodes: Iterable[Node]) -> str:
    """Describes the nodes' labels and custom resources, omitting per-node identifiers."""
    kinds: Counter[str] = Counter()
    for node in nodes:
        labels = {name: value for name, value in sorted(node.labels.items()) if name != "ray.io/node-id"}
        names = [name for name in sorted(node.resources) if name not in BUILT_IN_RESOURCES]
        resources = {name: node.resources[name] for name in names if not name.startswith("node:")}
        kind = f"the labels {_join_pairs(labels, '=')}" if labels else "no labels"
        if resources:
            kind += f" and the resources {_join_pairs(resources, '=')}"
        kinds[kind] += 1
    return _join_node_counts(kinds)


def _join_node_counts(kinds: Mapping[str, int]) -> str:
    return "; ".join(f"{format_count(count, 'node')} with {kind}" for kind, count in sorted(kinds.items()))


def _join_pairs(values: Mapping[str, str | float], separator: str) -> str:
    texts = {name: value if isinstance(value, str) else f"{value:g}" for name, value in values.items()}
    return join_names([f"{name}{separator}{text}" for name, text in texts.items()])


def _format_amount(name: str, amount: float) -> str:
    return format_count(amount, name) if name in ("CPU", "GPU") else f"{amount:g} of the resource {name}"
