import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import RunDirError
from raylm.runs.control import STOP_FILE
from raylm.runs.opening import begin_run, open_run_dir
from raylm.runs.run_dir import RunDir, locate_run
from raylm.trainer.supervisor import Request
from tests.support.history import connect


def _config(run_dir: Path | str, *overrides: str) -> TrainConfig:
    base = {"model": {"path": "m"}, "data": {"train": "d"}, "run": {"output": str(run_dir)}}
    return load_config(TrainConfig, base, overrides)


def _open(run_dir: Path | str, *overrides: str) -> RunDir:
    config = _config(run_dir, *overrides)
    with open_run_dir(config) as run:
        begin_run(config, run)
        return run


def _finished_run(path: Path) -> RunDir:
    """Creates a run directory with all kinds of files that a run writes, and with files of the user."""
    run = _open(path)
    for name in ("data.json", "held-out.jsonl", "metrics.jsonl", "ray/state", ".report.html.4711"):
        (path / name).parent.mkdir(exist_ok=True)
        (path / name).write_text("{}")
    for folder in (run.checkpoints / "step-00000002", run.checkpoints / ".step-00000004.token", run.export):
        folder.mkdir(parents=True)
        (folder / "model.safetensors").write_bytes(b"weights")
    for name in USERS:
        (path / name).parent.mkdir(exist_ok=True)
        (path / name).write_text("by hand")
    return run


USERS = ("notes.md", "src/train.py", "export/README.md", "checkpoints/why.txt")


def _files(path: Path) -> set[str]:
    files = {str(file.relative_to(path)) for file in path.rglob("*") if file.is_file()}
    return {name for name in files if not name.startswith("ranks/attempt-")}  # a new name for each process


def test_the_resolved_configuration_is_written_and_can_be_loaded(tmp_path: Path) -> None:
    run = _open(tmp_path / "run")
    assert load_config(TrainConfig, run.path / "config.yaml") == _config(tmp_path / "run")


def test_overwriting_deletes_the_run_and_keeps_the_files_of_the_user(tmp_path: Path) -> None:
    _finished_run(tmp_path / "run")
    before = _files(tmp_path / "run")
    with pytest.raises(RunDirError, match=r"contains another run\. Choose another output"):
        _open(tmp_path / "run")
    _open(tmp_path / "run", "training.resume=auto")
    assert _files(tmp_path / "run") == before
    _open(tmp_path / "run", "run.overwrite=true")
    assert _files(tmp_path / "run") == {".raylm-run", ".rayignore", "config.yaml", *USERS}


def test_folders_can_be_links_to_another_disk(tmp_path: Path) -> None:
    run = _finished_run(tmp_path / "run")
    (run.checkpoints / "why.txt").unlink()
    disk = run.checkpoints.rename(tmp_path / "disk")
    run.checkpoints.symlink_to(disk)
    _open(run.path, "run.overwrite=true")
    assert run.checkpoints.resolve() == disk
    assert not list(disk.iterdir())


def test_a_run_that_replaced_another_continues_from_its_own_configuration(tmp_path: Path) -> None:
    _open(tmp_path / "run", "run.overwrite=true")
    assert load_config(TrainConfig, tmp_path / "run" / "config.yaml", ["resume=auto"]).training.resume == "auto"


def test_the_switches_of_a_command_are_not_stored(tmp_path: Path) -> None:
    """Otherwise, training with config.yaml would replace the results of a run whose checkpoints were deleted."""
    run = _finished_run(tmp_path / "run")
    _open(run.path, "training.resume=auto")
    stored = load_config(TrainConfig, run.path / "config.yaml")
    with pytest.raises(RunDirError, match="contains another run"), open_run_dir(stored):
        pass


def test_requests_to_the_last_start_do_not_stop_the_next(tmp_path: Path) -> None:
    run = _open(tmp_path / "run")
    (run.path / STOP_FILE).touch()
    assert connect(run).poll() is Request.STOP
    _open(run.path, "training.resume=auto")
    assert connect(run).poll() is Request.CONTINUE


def test_a_killed_start_does_not_leave_a_part_of_the_earlier_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the next start with training.resume=auto would resume from a checkpoint that is left."""
    run = _finished_run(tmp_path / "run")
    shutil.copytree(run.checkpoints / "step-00000002", run.checkpoints / "step-00000001")
    delete = shutil.rmtree

    def delete_one(path: Path) -> None:
        delete(path)
        if path.parent == run.checkpoints:
            raise KeyboardInterrupt

    monkeypatch.setattr(shutil, "rmtree", delete_one)
    with pytest.raises(KeyboardInterrupt):
        _open(run.path, "run.overwrite=true")
    monkeypatch.setattr(shutil, "rmtree", delete)
    _open(run.path, "training.resume=auto")
    assert _files(run.path) == {".raylm-run", ".rayignore", "config.yaml", *USERS}


def test_a_run_that_took_no_step_does_not_block_its_folder(tmp_path: Path) -> None:
    _open(tmp_path / "run")
    (tmp_path / "run" / "failure.txt").write_text("a fault")
    (tmp_path / "run" / "thesis.txt").write_text("years of work")
    assert not _open(tmp_path / "run", "run.seed=3").failure.exists()
    assert (tmp_path / "run" / "thesis.txt").exists()


@pytest.mark.parametrize("overrides", [(), ("run.overwrite=true",), ("training.resume=auto",)])
def test_a_folder_that_raylm_did_not_make_is_refused_whatever_its_files_are_called(
    tmp_path: Path, overrides: tuple[str, ...]
) -> None:
    for name in ("config.yaml", "data.json"):
        (tmp_path / name).write_text("by hand")
    with pytest.raises(RunDirError, match="is not empty and not a raylm run directory"):
        _open(tmp_path, *overrides)
    assert _files(tmp_path) == {"config.yaml", "data.json"}


@pytest.mark.parametrize(
    "override", ["model.path={}/export", "lora.adapter={}/adapter", "data.train={}/data.json", "data.eval={}/ra*"]
)
def test_a_run_does_not_delete_what_it_reads(tmp_path: Path, override: str) -> None:
    run = _finished_run(tmp_path / "run")
    before = _files(run.path)
    with pytest.raises(RunDirError, match="which this run reads and would delete"):
        _open(run.path, "run.overwrite=true", "training.method=lora", override.format(run.path))
    assert _files(run.path) == before


def test_a_second_process_is_refused_until_the_first_one_has_ended(tmp_path: Path) -> None:
    """The first process is killed, so it cannot release the lock. One of its child processes still runs."""
    code = f"""
import subprocess, sys, time
sys.path.insert(0, {str(Path(__file__).parent)!r})
from test_run_dir import _config, open_run_dir
with open_run_dir(_config({str(tmp_path / "run")!r})):
    child = subprocess.Popen(["sleep", "60"], stdout=subprocess.DEVNULL)
    print(child.pid, flush=True)
    time.sleep(60)
"""
    first = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert first.stdout is not None
    child = int(first.stdout.readline())
    try:
        for override in ("run.overwrite=true", "training.resume=auto"):
            with pytest.raises(RunDirError, match=f"is in use by process {first.pid} on "):
                _open(tmp_path / "run", override)
        first.kill()
        first.wait()
        _open(tmp_path / "run", "training.resume=auto")
    finally:
        first.kill()
        os.kill(child, signal.SIGKILL)


def test_unwritable_places_and_files(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(RunDirError, match="is a file"):
        _open(tmp_path / "file")
    with pytest.raises(RunDirError, match="cannot be written"):
        _open("/proc/no/run")


def test_relative_folders_in_a_job_need_a_storage_path(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert locate_run(_config("runs/a")).path == Path(os.getcwd()) / "runs/a"
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", "{}")
    with pytest.raises(RunDirError, match="a Ray job runs in a temporary folder"):
        locate_run(_config("runs/a"))
    assert locate_run(_config("runs/a", f"storage_path={tmp_path}")).path == tmp_path / "runs/a"
    with pytest.raises(RunDirError, match="is not absolute"):
        locate_run(_config("runs/a", "run.storage_path=shared"))


@pytest.mark.usefixtures("bucket")
def test_hosts_that_share_a_cache_have_separate_working_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    config = _config("one", "run.storage_path=s3://data/runs")
    with open_run_dir(config) as older:
        with pytest.raises(RunDirError), open_run_dir(config):
            pass
        monkeypatch.setattr("socket.gethostname", lambda: "new-head")
        with open_run_dir(config) as newer:
            assert newer.uri == older.uri
            assert older.attempt_marker.is_file()
