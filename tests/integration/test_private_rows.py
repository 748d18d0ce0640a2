"""A column that nothing uses is in no file that a run, a sweep or an evaluation leaves behind."""

import json
import tempfile
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import raylm
from raylm.config.data import DataConfig
from raylm.data.copies.columns import RowReader
from raylm.data.detection.resolve import SourceFile
from raylm.data.snapshots.folders import SnapshotFolder
from raylm.data.snapshots.objects import DataObject
from raylm.errors import CheckpointError
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.markers import MARKER, find_text, read_bucket, read_folder
from tests.support.settings import PLAIN_FULL
from tests.support.tables import read_files

pytestmark = pytest.mark.usefixtures("ray_cluster")

FRAME = pd.DataFrame([{"question": question, "answer": answer, "email": MARKER} for question, answer in PAIRS])
TRAINING = {
    **PLAIN_FULL,
    "data.max_seq_len": 64,
    "data.eval_ratio": 0.2,
    "training.max_steps": 2,
    "training.global_batch_size": 4,
    "training.precision": "fp32",
    "metrics.report_to": [],
    "cluster.cpus_per_worker": 1,
}


def test_an_unused_column_is_nowhere_after_a_run_a_sweep_and_an_evaluation(
    bucket: Any, s3_server: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "private.csv"
    FRAME.to_csv(source, index=False)
    disk = tmp_path / "disk"
    (disk / "tmp").mkdir(parents=True)
    monkeypatch.setattr(tempfile, "tempdir", str(disk / "tmp"))
    monkeypatch.setenv("HF_HOME", str(disk / "first"))
    settings = {**TRAINING, "model.path": str(tiny_model_dir), "data.train": [str(source), FRAME]}
    storage = f"s3://data/runs?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"
    in_bucket = {"run.output": "one", "run.storage_path": storage}
    in_process.train(settings, in_bucket)

    monkeypatch.setenv("HF_HOME", str(disk / "second"))  # another machine, with the rows in another order
    resumed = in_bucket | {"training.resume": "auto", "training.max_steps": 3}
    with pytest.raises(CheckpointError, match="differs in rows"):
        in_process.train(settings, resumed | {"data.train": [str(source), FRAME.assign(email="edited")]})
    assert in_process.train(settings, resumed | {"data.train": [str(source), FRAME[::-1]]}).steps == 3

    space = {"optimizer.learning_rate": [1e-3]}
    raylm.sweep({"base": settings, "space": space, "search": "grid", "output": str(disk / "sweep")})
    evaluation = {"output": str(disk / "evals"), "num_cpus": 1, "max_rows": 4, "sample_completions": 0}
    raylm.evaluate(str(disk / "sweep/best"), data=[str(source), FRAME], metrics="loss", **evaluation)

    on_disk = read_folder(disk)
    stored = read_bucket(bucket)
    assert find_text(MARKER, on_disk | stored) == []
    assert all(name.startswith("runs/one/") for name in stored)
    question = FRAME["question"][0]
    assert {name.split("/")[0] for name in find_text(question, on_disk)} >= {"first", "second", "sweep"}
    assert any("/datasets/" in name for name in find_text(question, stored))


@pytest.mark.slow
def test_a_ray_datasets_tasks_save_only_the_used_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray.data

    chosen = tmp_path / "chosen"
    rows = [{"text": f"row {number}", "email": MARKER} for number in range(40)]

    def wait_for_choice(row: dict[str, Any]) -> dict[str, Any]:
        import time

        while row["text"] == "row 30" and not chosen.exists():
            time.sleep(0.1)
        return row

    def find_readers(file: str) -> list[RowReader]:
        assert find_text(MARKER, read_folder(tmp_path)) == [], "nothing is staged before the columns are chosen"
        chosen.touch()
        return [RowReader(SourceFile(file), DataConfig(train=file))]

    def save(value: Any, name: str) -> Path:
        data_object = DataObject("data.train", 0, value, {})
        return Path(SnapshotFolder(tmp_path / name).save_object(data_object, find_readers=find_readers).path)

    monkeypatch.setattr("raylm.data.snapshots.first_rows._MAX_ROWS", 5)
    saved = save(ray.data.from_items(rows, override_num_blocks=8).map(wait_for_choice), "ray")
    assert read_files(saved.parent) == read_files(save(rows, "list").parent)
    assert find_text(MARKER, read_folder(tmp_path)) == []
    assert json.loads((saved / "_SOURCE").read_text())["unused_columns"] == ["email"]
