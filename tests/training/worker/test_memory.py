"""Workers measure their host memory."""

from pathlib import Path

import pytest

from raylm.training.worker.memory import RankMemory, find_host_limit, measure_rank_memory


def test_the_fullest_node_counts() -> None:
    assert find_host_limit([RankMemory("a", 100, 500), RankMemory("a", 100, 500), RankMemory("b", 60, 500)]) == 50
    assert find_host_limit([RankMemory("a", 100, 30)]) == 30


def test_the_limit_of_a_container_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "memory.max"
    monkeypatch.setattr("raylm.training.worker.memory._CGROUP_LIMITS", (tmp_path / "absent", file))
    file.write_text("max\n")
    assert measure_rank_memory(1.0).node_free > 1000
    file.write_text("1000\n")
    memory = measure_rank_memory(0.25)
    assert (memory.node_free, memory.host_reserved) == (1000, 250)
