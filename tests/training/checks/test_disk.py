"""Disk space for a run whose checkpoints take 1,000 bytes each."""

import json
import math
import shutil
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from huggingface_hub import hf_hub_download

from raylm.config.train import TrainConfig
from raylm.errors import RaylmError, RunDirError
from raylm.models.files.opened import open_model
from raylm.runs.checkpoints import writer
from raylm.runs.checkpoints.layout import CheckpointMeta, list_checkpoints, prune_checkpoints
from raylm.runs.run_dir import RunDir
from raylm.storage.remote_path import RemotePath
from raylm.training.checks.disk import DiskShortage, find_disk_shortage
from tests.support.fake_hub import FakeHub
from tests.trainer.support import Rows, make_config, run_in_process

MODEL = {
    "config.json": b"{}",
    "model.safetensors.index.json": json.dumps({"weight_map": {"a": "a.safetensors", "b": "b.safetensors"}}).encode(),
    "a.safetensors": bytes(30),
    "b.safetensors": bytes(40),
}


def check(
    config: TrainConfig, free_bytes: int, export_bytes: int = 200, uri: str | None = None, *, min_step_s: float = 0
) -> DiskShortage | None:
    run = RunDir(Path(config.run.output), uri=uri)
    with (
        mock.patch("shutil.disk_usage", return_value=shutil.disk_usage(".")._replace(free=free_bytes)),
        mock.patch("raylm.training.checks.disk.is_on_cluster", return_value=False),
    ):
        return find_disk_shortage(config, run, checkpoint_bytes=1000, export_bytes=export_bytes, min_step_s=min_step_s)


def assert_needs(config: TrainConfig, num_bytes: int, export_bytes: int = 200, uri: str | None = None) -> RaylmError:
    assert check(config, num_bytes, export_bytes, uri) is None
    shortage = check(config, num_bytes - 1, export_bytes, uri)
    assert isinstance(shortage.error, RunDirError)
    return shortage.error


@pytest.mark.parametrize(
    ("settings", "export_bytes", "expected"),
    [
        ("", 200, 3000),
        ("", 5000, 7000),
        ("export.enabled=false", 5000, 3000),
        ("max_steps=1", 200, 1200),
        ("checkpoint.interval_steps=5", 200, 4000),
        ("checkpoint.interval_steps=5 keep_best=false", 200, 3000),
        ("checkpoint.interval_steps=5 max_steps=21 keep_last=99", 200, 5200),
        ("saves_per_epoch=2 keep_last=null", 200, 4200),
        ("max_steps=6 keep_last=null", 200, 1200),
        ("keep_last=null", 200, 1200),
        ("saves_per_epoch=2 keep_last=99", 200, 4200),
        ("eval_ratio=0.1 evals_per_epoch=auto", 200, 4000),
        ("eval_ratio=0.1 evals_per_epoch=auto num_epochs=1", 200, 3000),
        ("eval_ratio=0.1 evals_per_epoch=auto keep_best=false", 200, 3000),
        ("eval_ratio=0.1 evals_per_epoch=2 saves_per_epoch=2 keep_last=99", 200, 4200),
        ("eval_ratio=0.1 eval_interval_steps=7 checkpoint.interval_steps=5 max_steps=21 keep_last=99", 200, 7200),
    ],
)
def test_a_new_run_needs_its_peak(settings: str, export_bytes: int, expected: int, tmp_path: Path) -> None:
    config = make_config(tmp_path, tmp_path / "run", "export.enabled=true", *settings.split())
    assert assert_needs(config, expected, export_bytes).where.startswith(config.run.output)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("", 1200),
        ("checkpoint.interval_minutes=1", 1200),
        ("eval_ratio=0.1 evals_per_epoch=auto", 1200),
        ("checkpoint.interval_steps=5", 1200),
        ("checkpoint.interval_steps=5 max_steps=6", 2200),
        ("checkpoint.interval_steps=5 max_steps=21", 3000),
        ("checkpoint.interval_steps=5 max_steps=21 max_time_s=60", 1200),
        (
            "checkpoint.interval_steps=5 max_steps=21 eval_ratio=0.1 eval_interval_steps=1 early_stopping_patience=1",
            1200,
        ),
        ("saves_per_epoch=2 num_epochs=1.5 keep_last=99", 3200),
        ("saves_per_epoch=1 num_epochs=4 keep_last=null", 4200),
        ("saves_per_epoch=2 max_steps=9", 1200),
    ],
)
def test_checkpoints_that_depend_on_speed_or_scores_are_uncertain(settings: str, expected: int, tmp_path: Path) -> None:
    config = make_config(tmp_path, tmp_path / "run", "export.enabled=true", *settings.split())
    assert check(config, expected - 1).is_certain
    shortage = check(config, expected)
    assert shortage is None or not shortage.is_certain


@pytest.mark.parametrize(
    ("settings", "min_step_s", "expected"),
    [
        ("", 61, 2200),
        ("", 59, 1200),
        ("keep_last=1", 61, 2000),
        ("keep_last=null", 61, 2200),
        ("max_steps=1", math.inf, 1200),
        ("max_time_s=599", 61, 1200),
        ("max_time_s=601", 61, 2200),
        ("checkpoint.interval_minutes=1", 7, 2200),
        ("checkpoint.interval_minutes=11", 61, 1200),
        ("checkpoint.interval_steps=11", math.inf, 1200),
        ("eval_ratio=0.1 eval_interval_steps=1 early_stopping_patience=1", 61, 1200),
    ],
)
def test_a_run_that_outlasts_its_interval_needs_two_checkpoints(
    settings: str, min_step_s: float, expected: int, tmp_path: Path
) -> None:
    config = make_config(tmp_path, tmp_path / "run", "export.enabled=true", "max_steps=11", *settings.split())
    assert check(config, expected - 1, min_step_s=min_step_s).is_certain
    shortage = check(config, expected, min_step_s=min_step_s)
    assert shortage is None or not shortage.is_certain


def test_the_peak_is_that_of_a_real_run(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The learning rate falls, so an early checkpoint stays the best one."""
    settings = ["checkpoint.interval_steps=1", "checkpoint.metric=train/learning_rate", "checkpoint.mode=max"]
    settings += ["max_steps=6", "global_batch_size=2"]
    counts = []

    def count_and_prune(root: Path, **options: Any) -> None:
        counts.append(len(list_checkpoints(root)))
        prune_checkpoints(root, **options)

    with mock.patch.object(writer, "prune_checkpoints", count_and_prune):
        run_in_process(make_config(tiny_model_dir, tmp_path / "real", *settings), Rows())
    assert_needs(make_config(tiny_model_dir, tmp_path / "new", *settings), 1000 * max(counts))


def test_fewer_checkpoints_are_advised_only_if_they_fit(tmp_path: Path) -> None:
    assert "checkpoint.keep_last=1" in str(check(make_config(tmp_path, tmp_path), 2000).error)
    assert "checkpoint.keep_last=1" not in str(check(make_config(tmp_path, tmp_path), 1999).error)
    assert_needs(make_config(tmp_path, tmp_path, "checkpoint.keep_last=1"), 2000)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("resume=auto", 990),
        ("resume=auto keep_last=1", 990),
        ("resume=auto keep_last=3", 1990),
        ("resume=auto max_steps=2", 190),
        ("run.overwrite=true", 890),
    ],
)
def test_an_earlier_runs_files_count_but_not_the_users(settings: str, expected: int, tmp_path: Path) -> None:
    for step in (1, 2):
        writer.CheckpointWriter(tmp_path / "checkpoints", asynchronous=False).save({}, CheckpointMeta(step))
    for file in tmp_path.rglob("checkpoint.json"):
        file.write_text(file.read_text().ljust(1000))
    sizes = {"export/model.safetensors": 100, "checkpoints/.step-00000003.lost/a": 10}
    for name, size in {**sizes, "export/mine.gguf": 5, "checkpoints/step-00000001-backup/a": 5}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(bytes(size))
    assert_needs(make_config(tmp_path, tmp_path, "export.enabled=true", *settings.split()), expected)


def test_file_systems_are_counted_separately(tmp_path: Path) -> None:
    other = Path("/dev/shm")
    if not other.is_dir() or other.stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("needs a second file system: mount /dev/shm, and keep --basetemp outside it")
    with tempfile.TemporaryDirectory(dir=other) as folder:
        (tmp_path / "checkpoints").symlink_to(folder)
        assert_needs(make_config(tmp_path, tmp_path, "export.enabled=true"), 5000, export_bytes=5000)


def test_only_missing_hub_weights_count(hub: FakeHub, tmp_path: Path) -> None:
    def configure(commit: str) -> TrainConfig:
        return make_config(Path("org/rows"), tmp_path, f"model.revision={commit}")

    commit = hub.commit({**MODEL, "consolidated.safetensors": bytes(500)})
    assert "HF_HUB_CACHE" in assert_needs(configure(commit), 3070).remedy
    hf_hub_download("org/rows", "a.safetensors", revision=commit)
    assert_needs(configure(commit), 3040)
    assert_needs(configure(hub.commit(MODEL)), 3040)
    assert_needs(configure(hub.commit({"config.json": b"{}", "model.safetensors": bytes(7)})), 3007)
    hub.failures["resolve"] = 403
    assert check(configure(commit), 3000) is None
    hf_hub_download("org/rows", "b.safetensors", revision=commit)
    hub.requests.clear()
    assert_needs(configure(commit), 3000)
    assert not hub.requests


def test_object_storage_needs_no_checkpoints(bucket: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    for name, content in MODEL.items():
        RemotePath.from_url(f"s3://data/teacher/{name}").write_bytes(content)
    settings = ["export.enabled=true", "objective.name=distill", "objective.teacher=s3://data/teacher"]
    config = make_config(tmp_path, tmp_path, *settings)
    assert "HF_HOME" in assert_needs(config, 270, uri="s3://data/run").remedy
    open_model("s3://data/teacher").fetch(weights=True)
    assert_needs(config, 200, uri="s3://data/run")


def test_a_clusters_worker_nodes_are_asked(ray_cluster: object, tmp_path: Path) -> None:
    def find(checkpoint_bytes: int, *settings: str) -> DiskShortage | None:
        config = make_config(tmp_path, tmp_path, *settings)
        return find_disk_shortage(config, RunDir(tmp_path), checkpoint_bytes=checkpoint_bytes, export_bytes=0)

    with mock.patch("raylm.training.checks.disk.is_on_cluster", return_value=True):
        assert find(1) is None
        assert isinstance(find(2**60).error, RunDirError)
        assert find(2**60, "cluster.use_gpu=true") is None
