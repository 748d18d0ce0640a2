"""Finds out which GPUs and how much memory a cluster's nodes have free."""

from dataclasses import dataclass

from raylm.cluster.placement import Placement


@dataclass(frozen=True, slots=True)
class Gpu:
    """A kind of GPU.

    Attributes:
        memory_bytes: The VRAM that a new process can use.
        capability: CUDA's compute capability, such as (7, 5) for a T4.
    """

    name: str
    memory_bytes: int
    capability: tuple[int, int] = (8, 0)


@dataclass(frozen=True, slots=True)
class Hardware:
    """What the nodes that match a placement can offer.

    Attributes:
        gpu: The weakest GPU that Ray might assign. None if there are no GPUs, or their size is unknown.
        free_gpus: For each node with GPUs, how many neither Ray nor other programs are using.
        total_gpus: For the same nodes, how many there will be once Ray's other work has ended.
        host_bytes: The smallest host memory among the nodes, or 0 if it's unknown.
        can_grow: Whether an autoscaler may add nodes.
    """

    gpu: Gpu | None = None
    free_gpus: tuple[int, ...] = ()
    total_gpus: tuple[int, ...] = ()
    host_bytes: int = 0
    can_grow: bool = False


def find_hardware(placement: Placement, *, use_gpu: bool) -> Hardware:
    """Asks the connected cluster's matching nodes, or this machine if Ray isn't running."""
    raise NotImplementedError
