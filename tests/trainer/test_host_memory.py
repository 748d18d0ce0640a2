"""Workers measure their host memory."""

from pathlib import Path
from unittest import mock

import pytest

from raylm.runs.checkpoints.layout import find_checkpoint, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.trainer.host_memory import RankMemory, find_host_limit, fits_in_host_memory, measure_rank_memory
from tests.support.ranks import Ranks
from tests.trainer.support import Rows, make_config, run_in_process


def test_the_fullest_node_counts() -> None:
    assert find_host_limit([RankMemory("a", 100, 500), RankMemory("a", 100, 500), RankMemory("b", 60, 500)]) == 50
    assert find_host_limit([RankMemory("a", 100, 30)]) == 30


@pytest.mark.parametrize("group", ["", "slurm/job"])
def test_the_limit_of_a_cgroup_counts(group: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / group / "memory.max"
    file.parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / "self").write_text(f"0::/{group}/step")
    monkeypatch.setattr("raylm.utils.cores._MEMBERSHIP_FILE", tmp_path / "self")
    monkeypatch.setattr("raylm.utils.cores._CGROUP_MOUNT", tmp_path)
    file.write_text("max\n")
    assert measure_rank_memory(1.0).node_free > 1000
    file.write_text("1000\n")
    memory = measure_rank_memory(0.25)
    assert (memory.node_free, memory.host_reserved) == (1000, 250)
    for stat in ("anon 300\nfile 650\nshmem 100\n", "cache 650\nrss 7\nshmem 9\ntotal_rss 300\ntotal_shmem 100\n"):
        file.with_name("memory.stat").write_text(stat)
        assert measure_rank_memory(1.0).node_free == 600


def test_ranks_add_up_per_node_and_agree(pool: Ranks) -> None:
    assert pool.run(2, _try_nodes) == [[True, False, True, False, True, False]] * 2


def _try_nodes(rank: int, world_size: int) -> list[bool]:
    answers = []
    for nodes, sizes in (("aa", (90, 10)), ("aa", (90, 11)), ("ab", (100, 100)), ("ab", (0, 101))):
        memory = RankMemory(nodes[rank], 250, 1000)
        with mock.patch("raylm.trainer.host_memory.measure_rank_memory", return_value=memory):
            answers.append(fits_in_host_memory(sizes[rank], world_size=world_size))
    with mock.patch("raylm.trainer.host_memory.measure_rank_memory", return_value=RankMemory("a", 250, 1000)):
        answers += [fits_in_host_memory(size, world_size=world_size, host_share=0.25) for size in (25, 26)]
    return answers


def test_a_run_only_copies_its_state_while_there_is_room(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "training.max_steps=3", "checkpoint.interval_steps=1")
    memories = [RankMemory("a", 2**40, 0), RankMemory("a", 1000, 0)]
    with (
        mock.patch("raylm.trainer.host_memory.measure_rank_memory", side_effect=memories),
        mock.patch.object(CheckpointWriter, "save", autospec=True, side_effect=CheckpointWriter.save) as save,
    ):
        run_in_process(config, Rows())
    assert [call.kwargs["copy"] for call in save.call_args_list] == [True, False, False]
    path = find_checkpoint(tmp_path / "checkpoints", 2)
    state = dict(SavedState(path, read_meta(path)))
    assert {int(state[name]) for name in state if name.endswith("/step")} == {2}
