"""Datasets that are Python objects, on a Ray cluster."""

import logging
import os
import shutil
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import pandas as pd
import pytest

import raylm
from raylm.data.snapshots import writer as snapshot_writer
from raylm.data.snapshots.folders import SnapshotFolder
from raylm.data.snapshots.objects import DataObject
from raylm.errors import CheckpointError, ConfigError, DataError
from raylm.runs.metrics import read_metrics
from raylm.storage.paths import parse_path
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.settings import PLAIN_FULL
from tests.support.tables import TABLE, assert_converted, read_dataset, read_files, save_object

pytestmark = pytest.mark.usefixtures("ray_cluster")

ROWS = [{"prompt": question, "response": answer} for question, answer in PAIRS]
TRAINING = {
    "data.max_seq_len": 64,
    "training": {"max_steps": 4, "global_batch_size": 4, "precision": "fp32"},
    "optimizer.learning_rate": 1e-2,
    "metrics": {"report_to": [], "log_interval_steps": 1},
    "cluster.cpus_per_worker": 1,
}


def read_losses(run_dir: Path) -> dict[int, float]:
    return {line["step"]: line["train/loss"] for line in read_metrics(run_dir) if "train/loss" in line}


def test_only_a_ray_dataset_is_tokenized_by_ray_data_and_the_losses_are_equal(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray.data

    executions = []
    monkeypatch.setattr("ray.data.Dataset.set_name", lambda self, name: executions.append(name))
    caplog.set_level(logging.INFO, "raylm")
    dataset = ray.data.from_items(ROWS, override_num_blocks=1)
    settings = {**PLAIN_FULL, **TRAINING, "model.path": str(tiny_model_dir), "data.cache": str(tmp_path / "cache")}
    cases = {
        "tokenized in-process": {"data.train": ROWS, "data.eval": dataset, "data.cache": False},
        "tokenized by Ray Data": {"data.train": dataset},
        "read from the cache": {"data.train": tmp_path / "1/datasets/train-0-*/*.parquet"},
    }
    for number, (origin, data) in enumerate(cases.items()):
        caplog.clear()
        executions.clear()
        in_process.train(settings, data | {"run.output": str(tmp_path / str(number))})
        assert f"all {origin}" in caplog.text
        assert ("raylm-train-0" in executions) == ("Ray Data" in origin)
        assert read_losses(tmp_path / str(number)) == read_losses(tmp_path / "0")
    with pytest.raises(ConfigError) as caught:
        raylm.train(settings, datasets={"train": dataset})
    assert "data.train" in next(fault.remedy for fault in caught.value.faults if fault.where == "datasets")


@pytest.mark.slow
def test_a_random_dataset_runs_once_and_the_run_resumes_with_its_snapshot(tiny_model_dir: Path, tmp_path: Path) -> None:
    import ray.data

    calls = tmp_path / "calls"

    def record(row: dict[str, Any]) -> dict[str, Any]:
        with calls.open("a") as file:
            file.write(".")
        return row

    shuffled = ray.data.from_items(ROWS[:30], override_num_blocks=3).map(record).random_shuffle()
    others = datasets.Dataset.from_list(ROWS).select(range(39, 29, -1)).rename_column("prompt", "ask")
    weighted = {"path": others, "weight": 2, "columns": {"prompt": "ask"}}
    run = tmp_path / "run"
    settings = {
        **PLAIN_FULL,
        **TRAINING,
        "model.path": str(tiny_model_dir),
        "data.train": [shuffled, weighted],
        "data.eval": [ROWS[:3], pd.DataFrame(ROWS[3:6])],
        "checkpoint": {"interval_steps": 2, "keep_last": 2},
        "run.output": str(run),
    }
    result = raylm.train(settings)
    assert {"eval/eval-0/loss", "eval/eval-1/loss"} <= result.metrics.keys()
    assert "(snapshot of a Python object): 30 rows" in (run / "export" / "README.md").read_text()
    assert not shuffled.context.execution_options.preserve_order
    assert shuffled.name is None
    losses = read_losses(run)

    (snapshot,) = run.glob("datasets/train-0-*")
    assert read_dataset(snapshot) != ROWS[:30]
    assert sorted(read_dataset(snapshot), key=ROWS.index) == ROWS[:30]
    for explained in raylm.explain(run, step=3):
        name, _, line = explained.row.rpartition(":")
        prompts = [row["prompt"] for row in read_dataset(snapshot)] if "train-0" in name else others["ask"]
        assert f"user\n{prompts[int(line) - 1]}<|im_end|>" in explained.text

    branch = tmp_path / "branch"
    from_checkpoint = {"run.output": str(branch), "training.resume": str(run / "checkpoints/step-00000002")}
    with pytest.raises(CheckpointError, match=r"data\.train\.0: differs in rows.* the path of this snapshot"):
        in_process.train(settings, from_checkpoint | {"data.train": [ray.data.from_items(ROWS[:2]), weighted]})
    in_process.train(settings, from_checkpoint | {"data.train": [str(snapshot), weighted]})
    assert read_losses(branch) == pytest.approx({step: losses[step] for step in (3, 4)})
    shutil.rmtree(run / "checkpoints/step-00000004")
    with pytest.raises(CheckpointError, match=r"data\.eval\.0: differs in rows"):
        in_process.train(settings, {"training.resume": "auto", "data.eval": [ROWS[1:4], ROWS[3:6]]})
    in_process.train(settings, {"training.resume": "auto"})
    assert read_losses(run) == pytest.approx(losses)
    assert len(calls.read_text()) == 30
    assert in_process.train(settings, {"training.resume": "auto"}).steps == 4, "the rows come in another order"
    with pytest.raises(CheckpointError, match=r"data\.train\.0: differs in rows"):
        raylm.train(settings, {"training.resume": "auto", "data.train": [ray.data.from_items(ROWS[1:31]), weighted]})


def test_every_column_type_from_a_dataset(tmp_path: Path) -> None:
    import ray.data

    table = TABLE.drop_columns("string_view")  # which Ray refuses
    assert_converted(read_dataset(save_object(ray.data.from_arrow(table), tmp_path)), table)


@pytest.mark.usefixtures("bucket")
def test_tasks_save_a_dataset_in_order_even_if_one_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray.data

    def die_once(row: dict[str, Any]) -> dict[str, Any]:
        if row["prompt"] == last_prompt and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        return row

    last_prompt = ROWS[-1]["prompt"]
    monkeypatch.setattr(snapshot_writer, "FILE_BYTES", 1500)
    expected = save_object(ROWS, tmp_path / "list")
    for method in ("_stage", "_write_file"):  # only in the driver
        monkeypatch.delattr(snapshot_writer.SnapshotWriter, method)
    dataset = ray.data.from_items(ROWS, override_num_blocks=3).map(die_once)
    assert read_files(save_object(dataset, tmp_path / "ray").parent) == read_files(expected.parent)
    uri = f"s3://data/snapshots?endpoint_override={os.environ['AWS_ENDPOINT_URL']}"  # Ray started without the variable
    stored = SnapshotFolder(parse_path(uri)).save_object(DataObject("data", 0, dataset, {}))
    assert read_dataset(stored.path) == ROWS


def test_the_driver_writes_to_a_folder_that_tasks_cannot_see(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray.data

    monkeypatch.chdir(tmp_path)
    unshared = Path("/proc/self/cwd/snapshots")  # a different folder in each process
    assert read_dataset(save_object(ray.data.from_items(ROWS, override_num_blocks=2), unshared)) == ROWS


@pytest.mark.slow
def test_blocks_of_each_kind_keep_their_order_and_their_values(tmp_path: Path) -> None:
    import ray.data

    def convert(dataset: Any, max_rows: int | None = None) -> list[Any]:
        return read_dataset(save_object(dataset, tmp_path, max_rows=max_rows))

    numbers = ray.data.range(400, override_num_blocks=20)
    assert convert(numbers, 333) == [{"id": number} for number in range(333)]
    tensors = ray.data.range_tensor(2, shape=(1, 2))
    for dataset in (tensors, tensors.map_batches(lambda frame: frame, batch_format="pandas", batch_size=1)):
        assert convert(dataset) == [{"data": [[0, 0]]}, {"data": [[1, 1]]}]
    frame = pd.DataFrame({"text": ["a", None], "ids": [np.arange(1), np.arange(2)]})
    assert convert(ray.data.from_pandas(frame)) == [{"text": "a", "ids": [0]}, {"text": None, "ids": [0, 1]}]
    assert convert(ray.data.range(1).map(lambda row: {"file": Path("a")})) == [{"file": "a"}]
    with pytest.raises(DataError, match=r"data\.train\.1: row 250: column 'score'"):
        convert(numbers.map(lambda row: {"score": {1} if row["id"] == 250 else 0.0}))
    with pytest.raises(DataError, match=r"data\.train\.1: cannot be read: FileNotFoundError: .*No such file"):
        convert(numbers.map(lambda row: {"size": os.path.getsize("/no/such/file")}))
    with pytest.raises(DataError, match=r"data\.train\.1: has no rows"):
        convert(numbers.flat_map(lambda row: []))


@pytest.mark.slow
@pytest.mark.usefixtures("bucket")
def test_another_machine_resumes_with_the_snapshot_in_object_storage(
    s3_server: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray.data

    storage = f"s3://data/runs?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"
    settings = {
        **PLAIN_FULL,
        **TRAINING,
        "model.path": str(tiny_model_dir),
        "run": {"output": "one", "storage_path": storage},
    }
    monkeypatch.setenv("HF_HOME", str(tmp_path / "first"))
    in_process.train(settings, {"data.train": ray.data.from_items(ROWS).random_shuffle(), "training.max_steps": 2})
    monkeypatch.setenv("HF_HOME", str(tmp_path / "second"))
    failing = ray.data.range(1).map(lambda row: 1 / 0)
    result = in_process.train(settings, {"data.train": failing, "training.resume": "auto", "training.max_steps": 3})
    assert result.metrics_dataframe["step"].tolist() == [1, 2, 3]
    config = tmp_path / "config.yaml"
    config.write_bytes((parse_path(result.run_dir) / config.name).read_bytes())
    monkeypatch.setenv("HF_HOME", str(tmp_path / "third"))
    assert in_process.train(config, ["training.resume=auto", "training.max_steps=4"]).steps == 4
    assert raylm.explain(result.run_dir, step=4)[0].text.startswith("<|im_start|>user\nquestion")
