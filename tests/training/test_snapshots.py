"""The snapshots of objects in a run directory, through refused starts, overwriting and resuming."""

import json
import shutil
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import datasets
import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import CheckpointError, DataError, RunDirError
from raylm.runs.attempts import Attempt, append_attempt, read_attempts
from raylm.runs.checkpoints.layout import META_FILE, CheckpointMeta
from raylm.runs.deletion import delete_run
from raylm.runs.opening import begin_run, open_run_dir
from raylm.runs.recording import dump_used_settings
from raylm.runs.run_dir import MARKER, RunDir
from raylm.storage.locks import lock_file
from raylm.training.resolve import make_paths_absolute
from raylm.training.snapshots import snapshot_into_run
from tests.support.tables import read_dataset

pytestmark = pytest.mark.integration

RESUME = {"training.resume": "auto"}
OVERWRITE = {"run.overwrite": True}


def rows(texts: Iterable[str]) -> list[dict[str, str]]:
    return [{"text": text} for text in texts]


def stream(texts: Iterable[str]) -> Any:
    return datasets.Dataset.from_list(rows(texts)).to_iterable_dataset()


def start(run_dir: Path | str, data: Any, overrides: Any = (), *, is_refused: bool = False) -> str:
    """Leaves the files of a run that has taken a step, and returns the texts that it has read."""
    settings = {"model.path": "m", "data.train": data, "run.output": str(run_dir)}
    config = make_paths_absolute(snapshot_into_run(load_with_objects(TrainConfig, settings, overrides), lambda _: []))
    with open_run_dir(config) as run:
        if is_refused:
            raise DataError("a row", "is bad.")
        begin_run(config, run)
        origin = None if config.training.resume == "auto" else config.training.resume
        append_attempt(run.path, Attempt(0, 0, 1, dump_used_settings(config), {}, origin=origin))
        (run.path / "metrics.jsonl").write_text('{"step": 1, "train/loss": 1.0}\n')
    return "".join(row["text"] for row in read_dataset(config.data.train[0].path))


def write_checkpoint(run_dir: Path) -> Path:
    folder = run_dir / "checkpoints" / "step-00000001"
    folder.mkdir(parents=True)
    (folder / META_FILE).write_text(json.dumps(asdict(CheckpointMeta(1, attempts=read_attempts(run_dir)))))
    return folder


def list_snapshots(run_dir: Path) -> list[Path]:
    return sorted((run_dir / "datasets").iterdir())


def test_a_refused_start_leaves_the_snapshot_and_overwriting_replaces_it(tmp_path: Path) -> None:
    start(tmp_path, rows("ab"))
    (first,) = list_snapshots(tmp_path)
    with pytest.raises(RunDirError, match="contains another run"):
        start(tmp_path, rows("cd"))
    with lock_file(tmp_path / MARKER), pytest.raises(RunDirError, match="is in use"):
        start(tmp_path, rows("cd"), OVERWRITE)
    for texts in ("ab", "cd"):
        with pytest.raises(DataError, match="is bad"):
            start(tmp_path, rows(texts), OVERWRITE, is_refused=True)
    assert first.exists()
    assert len(list_snapshots(tmp_path)) == 2, "the error names a row of the new snapshot"
    assert start(tmp_path, rows("cd"), OVERWRITE) == "cd"
    (second,) = list_snapshots(tmp_path)
    assert second != first


def test_overwriting_keeps_what_the_run_reads_and_the_files_of_the_user(tmp_path: Path) -> None:
    start(tmp_path, rows("ab"), {"data.eval": rows("c")})
    path = load_config(TrainConfig, tmp_path / "config.yaml").data.train[0].path
    (tmp_path / ".raylm-deleting").touch()  # as after a kill while a run was replaced
    assert start(tmp_path, path, OVERWRITE) == "ab"
    assert list_snapshots(tmp_path) == [Path(path)]
    own = tmp_path / "datasets" / "train-0.jsonl"
    own.write_text('{"text": "mine"}')
    start(tmp_path, str(own), OVERWRITE | {"data.eval": str(tmp_path / "datasets" / "*.jsonl")})
    assert Path(path).exists()
    killed = tmp_path / "datasets" / ".copying.1"
    killed.mkdir()
    (killed / "lock").touch()
    delete_run(tmp_path)
    assert list_snapshots(tmp_path) == [own]


def test_other_rows_in_memory_stop_a_resume(tmp_path: Path) -> None:
    start(tmp_path, rows("ab"))
    snapshots = list_snapshots(tmp_path)
    with pytest.raises(
        CheckpointError, match=rf"data.train.0: differs in rows.* resumed run's snapshot, {snapshots[0]}"
    ):
        start(tmp_path, rows("abb"), RESUME)
    assert start(tmp_path, rows("ba"), RESUME) == "ab"
    assert start(tmp_path, rows("ab"), RESUME) == "ab"
    assert list_snapshots(tmp_path) == snapshots


def test_a_stream_is_read_again_only_if_its_snapshot_is_missing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    limited = RESUME | {"data.max_rows": 2}
    assert start(tmp_path / "run", stream("abc"), limited) == "ab"
    moved = (tmp_path / "run").rename(tmp_path / "moved")
    assert start(moved, stream("cba"), limited) == "ab"
    assert "data.train.0: any further steps use the rows saved in" in caplog.text
    with pytest.raises(CheckpointError, match=r"was saved with max_rows=2"):
        start(moved, stream("abc"), RESUME)
    shutil.rmtree(moved / "datasets")
    with pytest.raises(CheckpointError, match="differs in rows"):
        start(moved, stream("cba"), limited)
    assert start(moved, stream("abc"), limited) == "ab"


def test_only_a_run_that_resumes_itself_keeps_its_earlier_rows(tmp_path: Path) -> None:
    def read_evaluated() -> list[Any]:
        return read_dataset(load_config(TrainConfig, new / "config.yaml").data.eval[0].path)

    old = tmp_path / "old"
    new = tmp_path / "new"
    start(old, stream("ab"), {"data.eval": stream("c")})
    from_checkpoint = {"training.resume": str(write_checkpoint(old))}
    assert start(old, stream("xyz"), from_checkpoint) == "ab"
    with pytest.raises(CheckpointError, match=r"data\.train\.0: differs in rows"):
        start(new, stream("xyz"), from_checkpoint)
    assert start(new, stream("ab"), from_checkpoint | {"data.eval": stream("d")}) == "ab"
    assert read_evaluated() == rows("d")
    with pytest.raises(CheckpointError, match="differs in rows"):  # even with the old rows in its own folder
        start(new, stream("xyz"), from_checkpoint)
    assert start(new, stream("xyz"), RESUME | {"data.eval": stream("e")}) == "ab"
    assert read_evaluated() == rows("d")


def test_an_inserted_evaluation_set_does_not_get_the_rows_of_another(tmp_path: Path) -> None:
    start(tmp_path, rows("ab"), {"data.eval": [stream("c")]})
    start(tmp_path, rows("ab"), RESUME | {"data.eval": [stream("d"), stream("c")]})
    sources = load_config(TrainConfig, tmp_path / "config.yaml").data.eval
    assert [read_dataset(source.path)[0]["text"] for source in sources] == ["d", "c"]


def test_a_moved_run_finds_its_snapshots(tmp_path: Path) -> None:
    start(tmp_path / "run", rows("ab"), {"data.eval": "other.jsonl"})
    moved = RunDir((tmp_path / "run").rename(tmp_path / "moved"))
    data = moved.find_snapshots(load_config(TrainConfig, moved.path / "config.yaml")).data
    assert [source.path for source in (*data.train, *data.eval)] == [str(list_snapshots(moved.path)[0]), "other.jsonl"]


def test_the_snapshot_of_a_run_in_object_storage_is_there(
    bucket: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    storage = {"run.storage_path": "s3://data/runs"}

    def list_keys() -> list[str]:
        return [entry.key for entry in bucket.objects.all() if entry.size and "_MANIFEST" not in entry.key]

    bucket.put_object(Key="runs/one/.raylm-run", Body=b"")
    bucket.put_object(Key="runs/one/datasets/.copying.1/chunk", Body=b"left by a killed process")
    assert start("one", stream("ab"), storage) == "ab"
    (first,) = list_keys()
    assert first.startswith("runs/one/datasets/train-0-")
    with pytest.raises(DataError, match="is bad"):
        start("one", stream("cd"), storage | OVERWRITE, is_refused=True)
    assert first in list_keys()
    assert start("one", stream("cd"), storage | OVERWRITE) == "cd"
    (second,) = list_keys()
    assert second != first


def test_a_plan_reads_an_object_as_its_file(tiny_model_dir: Path, tmp_path: Path) -> None:
    texts = rows(f"hello world {number}" for number in range(30))
    file = tmp_path / "rows.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in texts))
    settings = {"model.path": str(tiny_model_dir), "data.max_seq_len": 64, "run.output": str(tmp_path / "run")}
    plans = [raylm.plan(settings, {"data.train": data}, tokens_per_second=1) for data in (texts, str(file))]
    assert plans[0].tokens == plans[1].tokens
    assert list(tmp_path.iterdir()) == [file]
