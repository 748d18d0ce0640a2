import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from moto.server import ThreadedMotoServer
from raylm.runs.checkpoints.mirror import Mirror, fetch_checkpoint, find_newest_in_mirror

from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError
from raylm.runs.checkpoints import mirror as mirror_module
from raylm.runs.checkpoints.layout import (
    META_FILE,
    CheckpointMeta,
    find_newest_checkpoint,
    format_state_file_name,
    list_checkpoints,
)
from raylm.runs.checkpoints.state import Piece
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.run_dir import RunDir, open_run_dir
from raylm.training.resume import find_resume_point
from tests.training.support import Rows, make_config, read_checkpoint, run_in_process

ROWS = Rows()


@pytest.fixture(params=["folder", "s3"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "folder":
        return str(tmp_path / "mirror")
    request.getfixturevalue("bucket")
    return "s3://data/runs/a"


def _config(model: Path, run_dir: Path, address: str, *more: str) -> TrainConfig:
    return make_config(
        model, run_dir, f"checkpoint.mirror={address}", "checkpoint.interval_steps=2", "checkpoint.keep_last=1", *more
    )


def _curve(lines: list[dict[str, Any]]) -> list[float]:
    return [line["train/loss"] for line in lines]


def test_a_run_goes_on_from_the_mirror_when_its_folder_is_lost(
    tiny_model_dir: Path, tmp_path: Path, address: str
) -> None:
    whole = run_in_process(make_config(tiny_model_dir, tmp_path / "whole"), ROWS)
    config = _config(tiny_model_dir, tmp_path / "run", address)
    run_in_process(config, ROWS, stop_after=5)
    assert find_newest_in_mirror(address) == f"{address}/step-00000004"
    shutil.rmtree(tmp_path / "run")
    run = RunDir(tmp_path / "run")
    start = find_resume_point(
        _config(tiny_model_dir, tmp_path / "run", address, "training.resume=auto"), run
    ).checkpoint
    assert start == run.checkpoints / "step-00000004"
    lines = run_in_process(config, ROWS, start_from=start, start=4)
    assert _curve(lines) == _curve(whole)[4:]
    expected, got = (
        read_checkpoint(list_checkpoints(tmp_path / name / "checkpoints")[-1]) for name in ("whole", "run")
    )
    assert all(torch.equal(got[name], tensor) for name, tensor in expected.items())


@pytest.mark.usefixtures("bucket")
def test_a_uri_names_the_checkpoint_of_another_run(tiny_model_dir: Path, tmp_path: Path) -> None:
    address = "s3://data/runs/a"
    run_in_process(_config(tiny_model_dir, tmp_path / "first", address, "training.max_steps=2"), ROWS)
    run = RunDir(tmp_path / "second")
    config = make_config(tiny_model_dir, run.path, f"training.resume={address}/step-00000002")
    assert find_resume_point(config, run).checkpoint == run.fetched / "step-00000002"
    assert find_newest_checkpoint(run.checkpoints) is None
    absent = make_config(tiny_model_dir, run.path, f"training.resume={address}/step-00000009")
    with pytest.raises(CheckpointError, match="step-00000009: is not a complete checkpoint"):
        find_resume_point(absent, run)


def _save(root: Path, step: int, mirror: Mirror | None, *, keep_last: int = 2) -> None:
    writer = CheckpointWriter(root, mirror=mirror, keep_last=keep_last)
    writer.save({"a": Piece(torch.full((4,), step), 0, (4,))}, CheckpointMeta(step, {}))
    writer.wait()


def _names(address: str) -> set[str]:
    system, base = mirror_module._resolve(address)
    return mirror_module._list_complete(system, base)


def test_the_mirror_holds_what_the_run_holds(tmp_path: Path, address: str) -> None:
    """A copy without its description, for example after an interrupted upload, is ignored and replaced."""
    assert find_newest_in_mirror(address) is None
    mirror = Mirror(address, tmp_path / "run")
    for step in (1, 2, 3):
        _save(tmp_path / "run", step, mirror)
    assert _names(address) == {"step-00000002", "step-00000003"}
    system, base = mirror_module._resolve(address)
    system.delete_file(f"{base}/step-00000003/checkpoint.json")
    assert find_newest_in_mirror(address) == f"{address}/step-00000002"
    with pytest.raises(CheckpointError, match="is not a complete checkpoint"):
        fetch_checkpoint(f"{address}/step-00000003", tmp_path / "new")
    _save(tmp_path / "run", 4, mirror, keep_last=3)
    assert _names(address) == {"step-00000002", "step-00000003", "step-00000004"}
    with system.open_output_stream(f"{base}/step-00000004/{format_state_file_name(0, 1)}") as file:
        file.write(b"x")
    with pytest.raises(CheckpointError, match="is not a complete checkpoint"):
        fetch_checkpoint(f"{address}/step-00000004", tmp_path / "new")
    assert not any((tmp_path / "new").iterdir())
    assert read_checkpoint(fetch_checkpoint(f"{address}/step-00000003", tmp_path / "new"))["a"].tolist() == [3] * 4


def test_a_copy_that_is_killed_in_its_last_file_is_incomplete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy = shutil.copyfileobj

    def copy_or_die(source: Any, *arguments: Any) -> None:
        if source.name.endswith(META_FILE):
            raise KeyboardInterrupt
        copy(source, *arguments)

    _save(tmp_path / "run", 1, None)
    mirror = Mirror(str(tmp_path / "mirror"), tmp_path / "run")
    monkeypatch.setattr(shutil, "copyfileobj", copy_or_die)
    with pytest.raises(KeyboardInterrupt):
        mirror.update(tmp_path / "run" / "step-00000001")
    assert find_newest_in_mirror(str(tmp_path / "mirror")) is None
    monkeypatch.undo()
    mirror.update(tmp_path / "run" / "step-00000001")
    assert _names(str(tmp_path / "mirror")) == {"step-00000001"}


def test_a_storage_that_is_away_for_a_while_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(mirror_module, "ATTEMPTS", 1)
    (tmp_path / "away").write_text("a file where the folder should be")
    mirror = Mirror(str(tmp_path / "away" / "a"), tmp_path / "run")
    _save(tmp_path / "run", 1, mirror)
    assert "step-00000001 is not in" in caplog.text
    with pytest.raises(CheckpointError, match=r"does not hold the newest checkpoint: .*is stored in .*step-00000001"):
        mirror.close()
    (tmp_path / "away").unlink()
    _save(tmp_path / "run", 2, mirror)
    mirror.close()
    assert _names(str(tmp_path / "away" / "a")) == {"step-00000001", "step-00000002"}


@pytest.mark.usefixtures("bucket")
def test_a_finished_run_copies_the_checkpoint_that_its_storage_missed(
    tiny_model_dir: Path,
    tmp_path: Path,
    s3_server: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The first run ends with an error, because its S3 server stops in the third step and does not return."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()

    class StoppingRows(Rows):
        def stream(self, *arguments: Any, **options: Any) -> Iterator[Any]:
            for batch in super().stream(*arguments, **options):
                if batch.step == 2:
                    server.stop()
                yield batch

    monkeypatch.setattr(mirror_module, "ATTEMPTS", 1)
    monkeypatch.setattr("raylm.utils.filesystem._ATTEMPTS", 1)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://{}:{}".format(*server.get_host_and_port()))
    config = _config(tiny_model_dir, tmp_path / "run", "s3://data/a", "training.max_steps=4")
    with pytest.raises(CheckpointError, match=r"does not hold the newest checkpoint: .*is stored in .*step-00000004"):
        run_in_process(config, StoppingRows())
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_server)
    run_in_process(config, ROWS, start_from=find_newest_checkpoint(tmp_path / "run" / "checkpoints"), start=4)
    assert find_newest_in_mirror("s3://data/a") == "s3://data/a/step-00000004"
    assert "step-00000004 is not in s3://data/a yet: " in caplog.text


def test_what_other_runs_have_below_a_mirror_is_not_its_own(tmp_path: Path, address: str) -> None:
    """For example the trials of a sweep, whose mirrors are in the mirror of their base."""
    _save(tmp_path / "trial", 1, Mirror(f"{address}/0003", tmp_path / "trial"))
    _save(tmp_path / "trial", 2, Mirror(f"{address}/0003", tmp_path / "trial"))
    assert find_newest_in_mirror(address) is None
    mirror = Mirror(address, tmp_path / "run")
    _save(tmp_path / "run", 2, mirror)
    _save(tmp_path / "run", 3, mirror, keep_last=1)
    assert _names(address) == {"step-00000003"}
    assert _names(f"{address}/0003") == {"step-00000001", "step-00000002"}


def test_a_run_on_a_new_machine_leaves_the_older_checkpoints_of_its_mirror(tmp_path: Path, address: str) -> None:
    """One of them may be the best. Later steps of the earlier run are replaced."""
    mirror = Mirror(address, tmp_path / "run")
    for step in (1, 2, 3):
        _save(tmp_path / "run", step, mirror, keep_last=3)
    fetch_checkpoint(f"{address}/step-00000002", tmp_path / "new")
    mirror = Mirror(address, tmp_path / "new")
    _save(tmp_path / "new", 3, mirror, keep_last=1)
    assert _names(address) == {"step-00000001", "step-00000003"}


def test_a_new_run_is_refused_a_mirror_that_another_run_uses(
    tiny_model_dir: Path, tmp_path: Path, address: str
) -> None:
    _save(tmp_path / "first", 2, Mirror(address, tmp_path / "first"))
    config = _config(tiny_model_dir, tmp_path / "second", address)
    with (
        pytest.raises(CheckpointError, match="contains checkpoints of another run, the newest step-00000002"),
        open_run_dir(config),
    ):
        pass
    branch = _config(tiny_model_dir, tmp_path / "second", address, f"training.resume={tmp_path}/first/step-00000002")
    with pytest.raises(CheckpointError, match="contains checkpoints of another run"):
        find_resume_point(branch, RunDir(tmp_path / "second"))
    assert _names(address) == {"step-00000002"}


@pytest.mark.usefixtures("bucket")
def test_a_mirror_that_cannot_be_written_is_refused_at_the_start(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = _config(tiny_model_dir, tmp_path / "run", "s3://no-such-bucket/a", "training.resume=auto")
    with pytest.raises(CheckpointError, match="no-such-bucket/a: cannot be written: "), open_run_dir(config):
        pass
