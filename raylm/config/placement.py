"""Base classes that add Ray's placement options to every configuration that starts processes on nodes."""

from typing import Annotated, Self

from pydantic import AfterValidator, Field, field_validator

from raylm.cluster.placement import BUILT_IN_RESOURCES, Placement, PlacementStrategy
from raylm.cluster.ray_internals import describe_selector_problem
from raylm.config.base import BaseConfig


def _check_resources(resources: dict[str, float]) -> dict[str, float]:
    for name, amount in resources.items():
        if name in BUILT_IN_RESOURCES:
            raise ValueError(f"{name} is not a custom resource. Remove it; CPUs and GPUs have their own settings")
        if amount > 1 and not amount.is_integer():
            raise ValueError(f"{name}={amount:g}: Ray accepts fractions only below 1")
    return resources


CustomResources = Annotated[dict[str, Annotated[float, Field(gt=0)]], AfterValidator(_check_resources)]


class NodeSelectionConfig(BaseConfig):
    """The nodes on which processes may run."""

    accelerator_type: Annotated[str, Field(min_length=1)] | None = None
    """Use only nodes with this Ray accelerator type, such as `H100` (docs/cluster.md)."""
    label_selector: dict[str, str] = {}
    """Use only nodes with these labels, such as {team: search}. As in Ray, a value can also be `!a`, `in(a,b)` or
    `!in(a,b)`."""

    @field_validator("label_selector")
    @classmethod
    def check_label_selector(cls, value: dict[str, str]) -> dict[str, str]:
        if value and (problem := describe_selector_problem(value)):
            raise ValueError(problem.rstrip("."))
        return value

    def inherit_nodes(self, parent: "NodeSelectionConfig") -> Self:
        """Returns a copy with the parent's `accelerator_type` and `label_selector`, unless either is already set."""
        if self.accelerator_type or self.label_selector:
            return self
        return self.replace({name: getattr(parent, name) for name in NodeSelectionConfig.model_fields})


class ActorPlacementConfig(NodeSelectionConfig):
    """Placement of engines, replicas and reward sources."""

    resources: CustomResources = {}
    """Custom Ray resources that each engine, replica or reward source reserves, such as {fast_disk: 1}."""

    @property
    def placement(self) -> Placement:
        """Placement of each process."""
        return Placement(self.accelerator_type, self.label_selector, self.resources)


class WorkerPlacementConfig(NodeSelectionConfig):
    """Placement of training workers."""

    resources_per_worker: CustomResources = {}
    """Custom Ray resources that each worker reserves, such as {fast_disk: 1}."""
    placement_strategy: PlacementStrategy | None = None
    """How Ray distributes the workers: on as few nodes as possible (`PACK`, the default), on as many as possible
    (`SPREAD`), all on one node (`STRICT_PACK`), or each on its own (`STRICT_SPREAD`)."""

    @property
    def placement(self) -> Placement:
        """Placement of each worker."""
        strategy = self.placement_strategy or "PACK"
        return Placement(self.accelerator_type, self.label_selector, self.resources_per_worker, strategy)


ACTOR_PLACEMENT_KEYS = set(ActorPlacementConfig.model_fields)
WORKER_PLACEMENT_KEYS = set(WorkerPlacementConfig.model_fields)
