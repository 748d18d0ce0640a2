"""The GPUs and memory that a run's workers can use."""

from pathlib import Path

import pytest

from raylm.cluster.hardware import Hardware
from raylm.cluster.placement import Node
from raylm.errors import ConfigError
from raylm.training.planning.hardware import PROCESS_BYTES, find_planned_machines, select_machines
from tests.support.machines import H100
from tests.trainer.support import make_config

GIB = 2**30
NODES = [Node({}), Node({"CPU": 64, "GPU": 8}), Node({"CPU": 64, "GPU": 8})]
GRPO = ["objective=grpo", "rollout.max_tokens=8"]


@pytest.mark.parametrize(
    ("settings", "free_gpus", "total_gpus"),
    [
        ([], (8, 2), (8, 8)),
        (["cpus_per_worker=32"], (3,), (3,)),
        (["placement_strategy=STRICT_PACK"], (8,), (8,)),
        ([*GRPO, "rewards=r.py:f"], (8, 1), (8, 7)),
        ([*GRPO, "num_engines=2", "rewards=[{path: org/model, num_gpus: 0.5}]"], (7,), (8, 5)),
        ([*GRPO, "rewards=r.py:f", "rollout.accelerator_type=L4"], (8, 2), (8, 8)),
    ],
)
def test_workers_get_the_gpus_that_they_can_be_scheduled_on(
    settings: list[str], free_gpus: tuple[int, ...], total_gpus: tuple[int, ...]
) -> None:
    config = make_config(Path("m"), Path("r"), *settings)
    machines = select_machines(config, Hardware(H100, (2, 8), (8, 8)), NODES, use_gpu=True).dedicate_gpus(config)
    assert (machines.free_gpus, machines.total_gpus) == (free_gpus, total_gpus)


def test_cpu_workers_share_their_own_nodes_memory() -> None:
    machines = select_machines(make_config(Path("m"), Path("r")), Hardware(host_bytes=512 * GIB), NODES, use_gpu=False)
    assert machines.compute_limit(4) == 256 * GIB - PROCESS_BYTES


@pytest.mark.parametrize("setting", ["use_gpu=true", "accelerator_type=H100"])
def test_unknown_memory_is_asked_for(setting: str) -> None:
    config = make_config(Path("m"), Path("r"), setting)
    with pytest.raises(ConfigError) as caught:
        find_planned_machines(config, None)
    assert caught.value.where == "memory_gib"
    assert find_planned_machines(config, 80).compute_limit(16) == 80 * GIB
