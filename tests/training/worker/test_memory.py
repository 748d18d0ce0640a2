"""Workers measure their memory, and all use the same gradient checkpointing."""

import logging
from pathlib import Path

import pytest

from raylm.config.train import TrainConfig
from raylm.training.job import NodeShare
from raylm.training.planning.checkpointing import MemoryLimits
from raylm.training.worker.memory import RankMemory, find_limits, measure_rank_memory, resolve_checkpointing
from tests.ranks import Ranks
from tests.training.support import CPU, make_config


def test_the_smallest_gpu_and_the_fullest_node_count() -> None:
    ranks = [RankMemory("a", 80, 100, 500), RankMemory("a", 70, 100, 500), RankMemory("b", 80, 60, 500)]
    assert find_limits(ranks, has_engines=False) == MemoryLimits(70, 50)
    assert find_limits(ranks, has_engines=True) == MemoryLimits(70, 25)
    assert find_limits([RankMemory("a", None, 100, 30)], has_engines=False) == MemoryLimits(None, 30)


def test_the_limit_of_a_container_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "memory.max"
    monkeypatch.setattr("raylm.training.worker.memory._CGROUP_LIMITS", (tmp_path / "absent", file))
    file.write_text("max\n")
    assert measure_rank_memory(CPU, NodeShare()).node_free > 1000
    file.write_text("1000\n")
    memory = measure_rank_memory(CPU, NodeShare(host=0.25))
    assert (memory.gpu, memory.node_free, memory.host_reserved) == (None, 1000, 250)


@pytest.mark.parametrize(
    ("host", "level", "text"), [(1, "INFO", "false: a rank"), (1e-9, "WARNING", "true: no setting")]
)
def test_the_choice_is_logged(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, host: float, level: str, text: str
) -> None:
    config = make_config(tiny_model_dir, tmp_path, "data.max_seq_len=4096")
    with caplog.at_level(logging.INFO, "raylm"):
        resolve_checkpointing(config, CPU, "fp32", NodeShare(host=host), rank=0, world_size=1)
    [record] = caplog.records
    assert record.levelname == level
    assert record.getMessage().startswith(f"training.gradient_checkpointing=auto uses {text}")


def resolve_on_rank(rank: int, world_size: int, config: TrainConfig) -> object:
    """Only rank 1 has too little memory."""
    share = NodeShare(host=1e-9 if rank else 1)
    resolved = resolve_checkpointing(config, CPU, "fp32", share, rank=rank, world_size=world_size)
    return resolved.training.gradient_checkpointing


def test_all_ranks_follow_the_one_with_the_least_memory(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "data.max_seq_len=4096", "cluster.num_workers=[1,4]")
    assert pool.run(2, resolve_on_rank, config) == [True, True]


def test_a_value_of_the_user_is_kept(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "training.gradient_checkpointing=false")
    assert resolve_checkpointing(config, CPU, "fp32", NodeShare(host=1e-9), rank=0, world_size=1) is config
