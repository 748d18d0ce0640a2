"""Cut uploads and replaced jobs in object storage."""

import itertools
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from pathlib import Path

import flask
import pytest
import torch

from raylm.errors import CheckpointError, ModelError, StorageError, TakenOverError
from raylm.exporting.save import check_output_folder
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.deletion import delete_run
from raylm.runs.outputs import stage_output
from raylm.runs.ownership import claim
from raylm.runs.run_dir import MARKER, RunDir
from raylm.runs.storage import check_ownership, restore_history, store_model, upload_history
from raylm.storage import filesystem
from raylm.storage.remote_path import Chunks, RemotePath
from raylm.tuning.sweep_dir import SweepDir

pytestmark = pytest.mark.integration

in_buckets = pytest.mark.parametrize("store", ["s3", "gs"], indirect=True)
on_s3 = pytest.mark.parametrize("store", ["s3"], indirect=True)

OLD = {"config.json": b"old", "model.safetensors": b"old", "tokenizer.json": b"old"}
NEW = {"config.json": b"new", "model-1.safetensors": b"new", "tokenizer.json": b"new"}


class Killed(BaseException):
    pass


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def read_files(folder: RemotePath) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in folder.list_sizes()}


def write_model(folder: Path, files: dict[str, bytes]) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return folder


def start_job(store: RemotePath, folder: Path) -> RunDir:
    run = RunDir(folder, folder.name, store.url)
    folder.mkdir()
    claim(store / MARKER, run.token)
    restore_history(run)
    return run


def export(run: RunDir, files: dict[str, bytes]) -> None:
    store_model(run, write_model(run.export, files))


def is_killed_after(num_changes: int, command: Callable[[], None]) -> bool:
    """Runs a command that can only upload, copy or delete this many files."""
    count = itertools.count()

    def limit(method: Callable[..., object]) -> Callable[..., object]:
        def call(path: RemotePath, *arguments: object) -> object:
            if next(count) >= num_changes:
                raise Killed
            return method(path, *arguments)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        for name in ("write_chunks", "copy_to", "delete"):
            patch.setattr(RemotePath, name, limit(getattr(RemotePath, name)))
        command()
        return False
    return True


@on_s3
def test_an_interrupted_export_leaves_one_whole_model_or_none(store: RemotePath, tmp_path: Path) -> None:
    run = start_job(store, tmp_path / "job")
    mine = {"README.md": b"mine"}
    (store / "export/README.md").write_bytes(b"mine")
    states = []
    for num_changes in itertools.count():
        export(run, OLD | {"README.md": b"card"})
        assert read_files(store / "export") == OLD | mine
        was_killed = is_killed_after(num_changes, lambda: export(run, NEW))
        visible = {name: content for name, content in read_files(store / "export").items() if name[0] != "."}
        states.append(visible.get("config.json"))
        assert "config.json" not in visible or visible in (OLD | mine, NEW | mine)
        if not was_killed:
            break
        (run.export / "model-1.safetensors").unlink()
    assert states[: len(NEW) + 1] == [b"old"] * (len(NEW) + 1), "until the upload is complete"
    assert read_files(store / "export") == NEW | mine


@on_s3
def test_an_interrupted_output_can_be_repeated(store: RemotePath) -> None:
    def write() -> None:
        check_output_folder(output)
        with stage_output(output) as folder:
            write_model(folder, NEW)

    for num_changes in itertools.count():
        output = store / str(num_changes)
        if not is_killed_after(num_changes, write):
            break
        files = read_files(output)
        assert "config.json" not in files or files.items() >= NEW.items()
        write()
        assert read_files(output) == NEW
    assert num_changes > 2 * len(NEW)
    with pytest.raises(ModelError, match="not an empty folder"):
        write()


@in_buckets
def test_an_interrupted_replacement_is_no_free_output_and_is_deleted_with_its_run(
    store: RemotePath, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.runs.outputs._MAX_COPY_BYTES", 3)
    run = start_job(store, tmp_path / "job")
    model = OLD | {"model.safetensors": b"too large to copy"}
    export(run, model)
    assert read_files(store / "export") == model
    assert is_killed_after(1, lambda: export(run, NEW))
    with pytest.raises(ModelError, match="not an empty folder"):
        check_output_folder(store / "export")
    delete_run(store)
    assert not read_files(store / "export")


def save_checkpoint(store: RemotePath, folder: Path) -> None:
    run = start_job(store, folder)
    writer = CheckpointWriter(
        run.checkpoints, token=run.token, asynchronous=False, store_history=lambda: check_ownership(run)
    )
    writer.save({run.token: TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(1))
    path = find_checkpoint(run.checkpoints, "last")
    assert list(SavedState(path, read_meta(path))) == [run.token]


def save_history(store: RemotePath, folder: Path) -> None:
    run = start_job(store, folder)
    (folder / "metrics.jsonl").write_text(run.token)
    upload_history(run)


def save_model(store: RemotePath, folder: Path) -> None:
    export(start_job(store, folder), dict.fromkeys(("config.json", "model.safetensors"), folder.name.encode()))


def save_sweep_file(store: RemotePath, folder: Path) -> None:
    sweep = SweepDir(folder, store.url)
    with sweep.open():
        sweep.take_over()
        (folder / "results.csv").write_text(folder.name)
        sweep.upload(folder / "results.csv")


@in_buckets
@pytest.mark.parametrize("job", [save_checkpoint, save_history, save_model, save_sweep_file])
def test_a_write_that_arrives_after_a_newer_job_has_finished_changes_nothing(
    job: Callable[[RemotePath, Path], None], store: RemotePath, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_to = RemotePath.copy_to
    finished: dict[str, bytes] = {}

    def copy_late(path: RemotePath, target: RemotePath) -> None:
        monkeypatch.setattr(RemotePath, "copy_to", copy_to)
        Context().run(job, store, tmp_path / "newer")
        finished.update(read_files(store))
        Context().run(copy_to, path, target)  # it has already passed `check_before_writes`

    monkeypatch.setattr(RemotePath, "copy_to", copy_late)
    with pytest.raises((TakenOverError, CheckpointError), match="taken over by a newer job") as raised:
        job(store, tmp_path / "older")
    assert "resume" not in str(raised.value)
    assert read_files(store) == finished
    assert not any("older" in name or b"older" in content for name, content in finished.items())


@in_buckets
def test_an_upload_that_starts_late_leaves_a_newer_output_alone(
    store: RemotePath, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_chunks = RemotePath.write_chunks

    def write(files: dict[str, bytes]) -> None:
        with stage_output(store) as folder:
            write_model(folder, files)

    def write_late(path: RemotePath, chunks: Chunks) -> None:
        monkeypatch.setattr(RemotePath, "write_chunks", write_chunks)
        Context().run(write, NEW)
        write_chunks(path, chunks)

    monkeypatch.setattr(RemotePath, "write_chunks", write_late)
    with pytest.raises(StorageError, match="taken over by a newer job"):
        write(OLD)
    assert read_files(store) == NEW


def prune(run: RunDir) -> None:
    writer = CheckpointWriter(
        run.checkpoints, asynchronous=False, keep_last=1, check_ownership=partial(check_ownership, run)
    )
    for step in (1, 2):
        writer.save({"a": TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(step))


def replace_export(run: RunDir) -> None:
    export(run, OLD)
    export(run, NEW)


@on_s3
@pytest.mark.parametrize(
    ("job", "name"), [(prune, "checkpoints/step-00000001/checkpoint.json"), (replace_export, "export/config.json")]
)
def test_a_failed_deletion_is_not_repeated_after_a_takeover(
    job: Callable[[RunDir], None], name: str, store: RemotePath, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filesystem, "_ATTEMPTS", 1)
    run = start_job(store, tmp_path / "older")

    def take_over(app: flask.Flask) -> None:
        is_deletion = flask.request.method == "DELETE" and flask.request.path.endswith(name)
        if is_deletion and (store / MARKER).read_text() == run.token:
            (store / MARKER).write_bytes(b"newer")
            flask.abort(503)

    with (
        flask.request_started.connected_to(take_over),
        pytest.raises((TakenOverError, CheckpointError), match="taken over by a newer job"),
    ):
        job(run)
    assert (store / name).is_file()
