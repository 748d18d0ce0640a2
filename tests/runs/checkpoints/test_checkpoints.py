import errno
import json
import math
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest
import torch

from raylm.errors import CheckpointError, FormatError
from raylm.runs.checkpoints.layout import (
    CheckpointMeta,
    find_newest_checkpoint,
    format_state_file_name,
    list_checkpoints,
    prune_checkpoints,
    read_meta,
    select_best_checkpoint,
)
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import TensorRange, select_rank_ranges
from raylm.runs.checkpoints.writer import CheckpointWriter

ROOT = Path(__file__).parents[3]
STATE_FILE = format_state_file_name(0, 1)
STATE = {"model/w": torch.arange(6.0).reshape(2, 3), "optimizer/w/step": torch.tensor(3.0)}


def _save(root: Path, step: int, loss: float | None = None) -> Path:
    ranges = {name: TensorRange(tensor, 0, tuple(tensor.shape)) for name, tensor in STATE.items()}
    CheckpointWriter(root, asynchronous=False).save(ranges, CheckpointMeta(step, loss, score=loss))
    return root / f"step-{step:08d}"


def test_a_checkpoint_round_trips(tmp_path: Path) -> None:
    path = _save(tmp_path, 20, 0.5)
    assert path.name == "step-00000020"
    meta = read_meta(path)
    assert (meta.step, meta.eval_loss) == (20, 0.5)
    loaded = SavedState(path, meta)
    assert all(torch.equal(loaded[name], STATE[name]) for name in STATE)
    assert not list(tmp_path.glob(".step-*"))


def test_incomplete_checkpoints_are_never_the_newest(tmp_path: Path) -> None:
    """A truncated file, or a missing file or description."""
    first = _save(tmp_path, 1)
    for step, damage in ((2, "truncate"), (3, "weights"), (4, "meta"), (5, "empty")):
        path = _save(tmp_path, step)
        if damage == "truncate":
            (path / STATE_FILE).write_bytes((path / STATE_FILE).read_bytes()[:-1])
        elif damage == "weights":
            (path / STATE_FILE).unlink()
        elif damage == "meta":
            (path / "checkpoint.json").unlink()
        else:
            (path / "checkpoint.json").write_text("")
    assert list_checkpoints(tmp_path) == [first]
    assert find_newest_checkpoint(tmp_path) == first
    with pytest.raises(CheckpointError, match="is not a complete checkpoint"):
        read_meta(tmp_path / "step-00000002")
    with pytest.raises(CheckpointError, match="there is no such checkpoint"):
        read_meta(tmp_path / "step-00000009")


def test_damaged_weights_are_found(tmp_path: Path) -> None:
    path = _save(tmp_path, 1)
    content = bytearray((path / STATE_FILE).read_bytes())
    content[-1] ^= 1
    (path / STATE_FILE).write_bytes(content)
    with pytest.raises(CheckpointError, match=f"{STATE_FILE} is damaged"):
        dict(SavedState(path, read_meta(path)))


FULL_DISK = """
import resource, signal, sys, torch
from pathlib import Path
from raylm.errors import CheckpointError
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.checkpoints.state import TensorRange

signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, 1_000_000))  # the kernel refuses to write more
writer = CheckpointWriter(Path(sys.argv[1]))
writer.save({"a": TensorRange(torch.ones(200_000), 0, (200_000,))}, CheckpointMeta(step=1))
writer.save({"a": TensorRange(torch.ones(400_000), 0, (400_000,))}, CheckpointMeta(step=2))
try:
    writer.wait()
except CheckpointError as error:
    print(error)
"""


@pytest.mark.integration
def test_a_full_disk_keeps_the_previous_checkpoint(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", FULL_DISK, str(tmp_path)], capture_output=True, text=True, cwd=ROOT)
    assert "step-00000002: cannot be written: " in done.stdout, done.stderr
    assert "Free disk space and continue with resume=auto" in done.stdout
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000001"]
    assert SavedState(tmp_path / "step-00000001", read_meta(tmp_path / "step-00000001"))["a"].sum() == 200_000


def test_a_file_that_cannot_be_flushed_is_no_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = _save(tmp_path, 1)

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", full)
    with pytest.raises(CheckpointError, match=r"cannot be written: .*No space left on device"):
        _save(tmp_path, 2)
    assert [path.name for path in tmp_path.iterdir()] == [first.name]


def test_a_process_that_died_while_saving_leaves_nothing_that_counts(tmp_path: Path) -> None:
    first = _save(tmp_path, 1)
    scratch = tmp_path / ".step-00000002.999"
    scratch.mkdir()
    (scratch / STATE_FILE).write_bytes(b"half")
    assert list_checkpoints(tmp_path) == [first]
    CheckpointWriter(tmp_path)
    assert not scratch.exists()


def test_pruning_keeps_the_last_and_the_best(tmp_path: Path) -> None:
    for step, loss in ((1, 0.9), (2, 0.3), (3, 0.8), (4, None), (5, 0.7)):
        _save(tmp_path, step, loss)
    prune_checkpoints(tmp_path, keep_last=2, keep_best=True)
    assert [path.name[-1] for path in list_checkpoints(tmp_path)] == ["2", "4", "5"]
    prune_checkpoints(tmp_path, keep_last=1, keep_best=False)
    assert [path.name[-1] for path in list_checkpoints(tmp_path)] == ["5"]


def test_copies_under_other_names_are_no_checkpoints(tmp_path: Path) -> None:
    """They belong to the user: a run neither resumes from them nor deletes them."""
    for name in ("step-00000020-backup", "step-00000020.old"):
        shutil.copytree(_save(tmp_path, 20), tmp_path / name)
    newest = _save(tmp_path, 30)
    assert find_newest_checkpoint(tmp_path) == newest
    assert [read_meta(path).step for path in list_checkpoints(tmp_path)] == [20, 30]
    prune_checkpoints(tmp_path, keep_last=1, keep_best=False)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        "step-00000020-backup",
        "step-00000020.old",
        newest.name,
    ]


def test_scores_of_another_metric_are_not_compared() -> None:
    """`checkpoint.metric` may change when a run resumes."""
    scores = [(2, 0.1, "eval/loss"), (4, 0.9, "eval/accuracy"), (6, 0.8, "eval/accuracy"), (8, 0.85, "eval/accuracy")]
    metas = [CheckpointMeta(step, score=score, metric=metric) for step, score, metric in scores]
    best = select_best_checkpoint(metas)
    assert best
    assert best.step == 6


@pytest.mark.parametrize("losses", [(math.nan, 1.0, 2.0, 3.0), (-math.inf, 1.0, math.nan, 1.0)])
def test_a_loss_that_is_not_finite_is_never_the_best(tmp_path: Path, losses: tuple[float, ...]) -> None:
    for step, loss in enumerate(losses, start=1):
        _save(tmp_path, step, loss)
        prune_checkpoints(tmp_path, keep_last=1, keep_best=True)
    assert [path.name[-1] for path in list_checkpoints(tmp_path)] == ["2", "4"]


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    path = _save(tmp_path, 1)
    tree = json.loads((path / "checkpoint.json").read_text())
    (path / "checkpoint.json").write_text(json.dumps({**tree, "format": 99}))
    with pytest.raises(FormatError, match="in format 99"):
        read_meta(path)


def _ranges_of_three(rank: int) -> dict[str, TensorRange]:
    """A tensor in ranges of different sizes, a tensor that only rank 2 has, and a step count."""
    flat = torch.arange(10.0)
    cut = [slice(0, 4), slice(4, 9), slice(9, 10)][rank]
    ranges = {"model/w": TensorRange(flat[cut], cut.start, (5, 2))}
    if rank == 2:
        ranges["model/b"] = TensorRange(torch.ones(3), 0, (3,))
    return ranges | ({"optimizer/w/step": TensorRange(torch.tensor(7.0), 0, ())} if rank == 0 else {})


def test_the_ranges_of_three_ranks_are_one_checkpoint(tmp_path: Path) -> None:
    """In any order. The checkpoint exists when rank 0 has finished, and its folder contains no other files."""
    writers = [CheckpointWriter(tmp_path, rank=rank, world_size=3, token="t") for rank in range(3)]
    for rank in (0, 2, 1):
        assert find_newest_checkpoint(tmp_path) is None
        writers[rank].save(_ranges_of_three(rank), CheckpointMeta(4))
    for writer in writers:
        writer.wait()
    path = find_newest_checkpoint(tmp_path)
    assert path is not None
    state = SavedState(path, read_meta(path))
    assert torch.equal(state["model/w"], torch.arange(10.0).reshape(5, 2))
    assert torch.equal(state["model/b"], torch.ones(3))
    assert state["optimizer/w/step"].shape == ()
    assert sorted(file.name for file in path.iterdir()) == [
        "checkpoint.json",
        *(format_state_file_name(r, 3) for r in range(3)),
    ]


def test_files_of_a_group_that_died_do_not_mix_in(tmp_path: Path) -> None:
    """Rank 1 of two has written its part, and rank 0 has died. The next group saves the same step."""
    dead = CheckpointWriter(tmp_path, rank=1, world_size=2, token="first")
    dead.save({"a": TensorRange(torch.zeros(2), 2, (4,))}, CheckpointMeta(1))
    dead.wait()
    assert len(list(tmp_path.iterdir())) == 1
    writers = [CheckpointWriter(tmp_path, rank=rank, world_size=2, token="second") for rank in (1, 0)]
    for rank, writer in ((1, writers[0]), (0, writers[1])):
        writer.save({"a": TensorRange(torch.ones(2), 2 * rank, (4,))}, CheckpointMeta(1))
        writer.wait()
    path = find_newest_checkpoint(tmp_path)
    assert path is not None
    assert SavedState(path, read_meta(path))["a"].tolist() == [1, 1, 1, 1]
    assert len(list(tmp_path.iterdir())) == 1


def test_a_rank_that_cannot_write_is_named_by_both(tmp_path: Path) -> None:
    writers = [CheckpointWriter(tmp_path, rank=rank, world_size=2, token="t") for rank in (0, 1)]
    (tmp_path / ".step-00000001.t" / format_state_file_name(1, 2)).mkdir(parents=True)
    for rank, writer in enumerate(writers):
        writer.save({"a": TensorRange(torch.ones(2), 2 * rank, (4,))}, CheckpointMeta(1))
    with pytest.raises(CheckpointError, match=r"cannot be written: .*directory"):
        writers[1].wait()
    with pytest.raises(CheckpointError, match=r"cannot be written: rank 1: .*directory"):
        writers[0].wait()
    assert not list(tmp_path.iterdir())


def test_what_changes_while_it_is_written_is_not_in_it(tmp_path: Path) -> None:
    """`save` copies the ranges before it returns, unless the caller will wait."""
    weights = torch.zeros(3_000_000)
    writer = CheckpointWriter(tmp_path)
    for step in (1, 2):
        writer.save({"a": TensorRange(weights, 0, (3_000_000,))}, CheckpointMeta(step))
        weights += 1
    writer.wait()
    for step, value in ((1, 0.0), (2, 1.0)):
        path = tmp_path / f"step-{step:08d}"
        assert SavedState(path, read_meta(path))["a"].unique().tolist() == [value]


def test_constant_ranges_are_written_without_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The thread does not start until both tensors have changed, so the file shows which one was copied."""
    ranges = {
        "copied": TensorRange(torch.zeros(2), 0, (2,)),
        "constant": TensorRange(torch.zeros(2), 0, (2,), is_constant=True),
    }
    threads: list[threading.Thread] = []
    writer = CheckpointWriter(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", lambda thread: threads.append(thread))
        writer.save(ranges, CheckpointMeta(1))
    for tensor_range in ranges.values():
        tensor_range.values.fill_(1)
    threads[0].start()
    writer.wait()
    path = tmp_path / "step-00000001"
    written = {name: values.tolist() for name, values in SavedState(path, read_meta(path)).items()}
    assert written == {"copied": [0, 0], "constant": [1, 1]}


def test_ranges_that_are_missing_are_found(tmp_path: Path) -> None:
    for step, start in ((1, 1), (2, 0)):
        writer = CheckpointWriter(tmp_path)
        writer.save({"a": TensorRange(torch.ones(2), start, (4,))}, CheckpointMeta(step), copy=False)
        writer.wait()
        path = tmp_path / f"step-{step:08d}"
        with pytest.raises(CheckpointError, match=r"is missing elements of a"):
            SavedState(path, read_meta(path))["a"]


def test_ranks_share_what_all_hold_evenly() -> None:
    state = {str(n): torch.zeros(n + 1) for n in range(50)}
    shares = [select_rank_ranges(state, rank=rank, world_size=4) for rank in range(4)]
    assert sorted(name for share in shares for name in share) == sorted(state)
    sizes = [sum(tensor_range.values.numel() for tensor_range in share.values()) for share in shares]
    assert max(sizes) - min(sizes) <= 50


@pytest.mark.skipif(sys.platform != "linux", reason="run on Linux, which has /proc")
def test_a_tensor_takes_memory_only_while_it_is_used(tmp_path: Path) -> None:
    def count_resident_bytes() -> int:
        return sum(mapping.rss for mapping in psutil.Process().memory_maps() if str(tmp_path) in mapping.path)

    CheckpointWriter(tmp_path, asynchronous=False).save(
        {"a": TensorRange(torch.ones(2**20), 0, (2**20,))}, CheckpointMeta(1)
    )
    state = SavedState(tmp_path / "step-00000001", read_meta(tmp_path / "step-00000001"))
    tensor = state["a"]
    assert count_resident_bytes() >= tensor.nbytes
    del tensor
    assert count_resident_bytes() < 2**18
    assert state["a"].sum() == 2**20
