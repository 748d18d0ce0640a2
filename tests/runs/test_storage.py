"""Runs in object storage, and finished runs that are submitted again."""

import itertools
import json
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import datasets
import pytest
from safetensors.torch import load
from torch import Tensor

import raylm
from raylm.data.duplicates.texts import ComparedRow, RowText
from raylm.data.streaming.piece_tokenizer import PieceTokenizer
from raylm.errors import CheckpointError, ModelError, RunDirError
from raylm.evaluation.overlap.training_rows import EvaluatedRows, search_training_rows
from raylm.models.resolved import Ancestor
from raylm.reports.listing import summarize_run
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints import shard
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import store_model
from raylm.storage.paths import AnyPath, delete_path, parse_path
from raylm.storage.remote_path import RemotePath
from raylm.trainer.callbacks.heartbeat import Heartbeat
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.result import TrainResult
from tests.support import in_process
from tests.support.conversations import PAIRS, write_conversations
from tests.support.s3_requests import record_checkpoint_downloads
from tests.support.settings import PLAIN_FULL
from tests.support.waiting import wait_until
from tests.trainer.support import Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

URI = "s3://data/runs/one"
Train = Callable[..., TrainResult]


@pytest.fixture
def train(tiny_model_dir: Path, tmp_path: Path, bucket: object, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Submits a run whose first step is its best. By default, each call has a new machine's empty cache."""
    write_conversations(tmp_path / "rows.json", PAIRS[:4])
    settings = {
        **PLAIN_FULL,
        "model.path": str(tiny_model_dir),
        "data.train": str(tmp_path / "rows.json"),
        "data": {"eval": str(tmp_path / "rows.json"), "max_seq_len": 64},
        "run": {"output": "one", "storage_path": "s3://data/runs"},
        "training": {"max_steps": 3, "global_batch_size": 1, "eval_interval_steps": 1, "resume": "auto"},
        "checkpoint": {
            "interval_steps": 1,
            "keep_last": 1,
            "asynchronous": False,
            "metric": "train/epoch",
            "mode": "min",
        },
        "metrics": {"log_interval_steps": 1, "report_to": []},
        "export.which": "best",
        "training.method": "lora",
        "lora.target_modules": ["v_proj"],
    }
    machines = itertools.count()

    def submit(*overrides: str, machine: str = "", rows: object = None) -> TrainResult:
        monkeypatch.setenv("HF_HOME", str(tmp_path / (machine or f"machine-{next(machines)}")))
        return in_process.train(settings | ({"data.train": rows} if rows else {}), overrides)

    return submit


def read_files(root: AnyPath) -> dict[str, bytes]:
    if isinstance(root, RemotePath):
        return {name: (root / name).read_bytes() for name in root.list_sizes()}
    return {str(path): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def list_stored_steps() -> list[int]:
    return [line["step"] for line in read_metrics(parse_path(URI)) if "train/loss" in line]


def before_step(patch: pytest.MonkeyPatch, step: int, action: Callable[[], object]) -> None:
    def call(callback: Callback, run: Run) -> None:
        if run.step + 1 == step:
            action()

    patch.setattr(Heartbeat, "before_step", call)


def test_another_machine_continues_with_the_history_and_the_best_checkpoint(train: Train, tmp_path: Path) -> None:
    store = parse_path(URI)
    at_checkpoint: dict[str, bytes] = {}

    def crash() -> None:
        at_checkpoint.update(read_files(store))
        assert summarize_run(store, store).state == "saving"  # the phase at the last upload
        with pytest.MonkeyPatch.context() as later:
            later.setattr(time, "time", lambda: time.time_ns() / 1e9 + 200)
            assert summarize_run(store, store).state.startswith("unfinished")
        raise ValueError("crashed")

    with pytest.MonkeyPatch.context() as patch:
        before_step(patch, 3, crash)
        with pytest.raises(ValueError, match="crashed"):
            train(machine="first")
    assert json.loads(at_checkpoint["metrics.jsonl"].splitlines()[-1])["step"] == 2
    assert {"attempts.jsonl", "config.yaml", "events.jsonl", "rows"} <= {name.split("/")[0] for name in at_checkpoint}
    assert "crashed" in (store / "failure.txt").read_text()
    assert summarize_run(store, store).state.startswith("failed")

    result = train()
    assert (result.steps, result.exported_step) == (3, 1)
    assert (result.run_dir, result.export_dir, result.report) == (URI, f"{URI}/export", f"{URI}/report.html")
    assert result.metrics_dataframe["train/loss"].count() == 3
    finished = read_files(store)
    assert "failure.txt" not in finished
    assert f"{URI}/export" in finished["report.html"].decode()
    assert b"s3://" not in finished["export/README.md"]
    assert train() == result
    assert read_files(store) == finished

    assert train("training.max_steps=4", machine="first").exported_step == 1
    assert list_stored_steps() == [1, 2, 3, 4], "the first machine's stale files replace nothing"
    assert [attempt.first_step for attempt in read_attempts(store)] == [0, 2, 3]
    assert not list(tmp_path.rglob("*.safetensors"))

    (store / "export/README.md").write_bytes(b"mine")
    assert raylm.export(URI, "last").export_dir == f"{URI}/export"
    assert Path(raylm.export(URI, "best", output=tmp_path / "best").export_dir, "model.safetensors").is_file()
    assert json.loads((store / "export/raylm_export.json").read_text())["step"] == 4

    with pytest.raises(RunDirError, match=f"{URI}: contains another run"):
        train("training.resume=null")
    train("training.resume=null", "run.overwrite=true", "training.max_steps=1", "export.enabled=false")
    assert list_stored_steps() == [1]
    assert len(read_attempts(store)) == 1
    assert read_files(store / "export") == {"README.md": b"mine"}


def test_a_run_that_stopped_early_is_finished_unless_its_export_is_incomplete(train: Train, tmp_path: Path) -> None:
    settings = (f"run.storage_path={tmp_path}", "training.early_stopping_patience=1")
    result = train(*settings)
    assert result.steps == 2
    finished = read_files(tmp_path / "one")
    assert train(*settings) == result
    assert read_files(tmp_path / "one") == finished
    with pytest.raises(CheckpointError, match=r"steps was 3 and is now 9.*raise early_stopping_patience"):
        train(*settings, "max_steps=9")
    delete_path(tmp_path / "one/export/config.json")
    assert train(*settings).steps == 2
    assert (tmp_path / "one/export/config.json").is_file()
    assert train(*settings, "training.early_stopping_patience=5").steps == 3
    write_conversations(tmp_path / "rows.json", PAIRS[1:5])
    with pytest.raises(CheckpointError, match="data"):
        train(*settings, "training.early_stopping_patience=5")


def test_a_finished_run_is_not_the_result_of_other_settings(train: Train, tmp_path: Path) -> None:
    settings = (f"run.storage_path={tmp_path}", "export.enabled=false")
    result = train(*settings)
    for change, message in {
        "learning_rate=0.01": "learning_rate was .* and is now 0.01",
        "schedule=wsd": "schedule.name was",
        "max_steps=2": "number of steps was 3 and is now 2",
    }.items():
        with pytest.raises(CheckpointError, match=f"ended at step 3, .*{message}.*max_steps above 3"):
            train(*settings, change)
    assert train(*settings, "micro_batch_tokens=64", "checkpoint.keep_last=5") == result
    (tmp_path / "one/events.jsonl").unlink()  # a run that's killed while exporting has no end event
    with pytest.raises(CheckpointError, match="learning_rate was"):
        train(settings[0], "learning_rate=0.01")
    for _ in range(2):
        assert train(*settings, "learning_rate=0.01", "max_steps=4").steps == 4


def test_a_finished_run_is_not_the_result_of_other_lazy_rows(train: Train, tmp_path: Path) -> None:
    def submit(texts: str) -> TrainResult:
        rows = datasets.Dataset.from_dict({"text": [f"row {text}" for text in texts]}).to_iterable_dataset()
        return train(f"run.storage_path={tmp_path}", "export.enabled=false", "max_steps=1", rows=rows)

    result = submit("abc")
    finished = read_files(tmp_path / "one")
    with pytest.raises(CheckpointError, match=r"data\.train\.0: differs in rows"):
        submit("abd")
    assert submit("abc") == submit("cab") == result
    assert read_files(tmp_path / "one") == finished


def test_settings_are_compared_before_the_first_checkpoint(train: Train, monkeypatch: pytest.MonkeyPatch) -> None:
    before_step(monkeypatch, 2, lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        train("checkpoint.interval_steps=9", "export.which=last")
    with pytest.raises(CheckpointError, match=rf"{URI}: .*run\.seed"):
        train("run.seed=5")


def test_a_job_stops_when_a_newer_one_takes_over(train: Train, monkeypatch: pytest.MonkeyPatch) -> None:
    before_step(monkeypatch, 1, lambda: (parse_path(URI) / ".raylm-run").write_bytes(b"newer"))
    with pytest.raises(CheckpointError, match="taken over by a newer job") as raised:
        train()
    assert "resume" not in str(raised.value)
    assert list_stored_steps() == []
    assert not read_files(parse_path(URI) / "checkpoints")


def test_a_job_that_starts_slowly_continues_from_where_the_older_one_is_by_then(
    train: Train, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = ("export.enabled=false", "export.which=last", "checkpoint.keep_best=false")

    def let_the_older_job_train(*_: object) -> None:
        with pytest.MonkeyPatch.context() as patch:
            monkeypatch.setattr("raylm.training.run.check_cluster", lambda *_: None)
            patch.setenv("HF_HOME", "")  # restores the newer job's cache afterward
            train(*settings, "max_steps=2")

    train(*settings, "max_steps=1")
    monkeypatch.setattr("raylm.training.run.check_cluster", let_the_older_job_train)
    assert train(*settings).steps == 3
    assert list_stored_steps() == [1, 2, 3]
    assert [(one.number, one.first_step) for one in read_attempts(parse_path(URI))] == [(0, 0), (1, 1), (2, 2)]


def test_a_job_that_was_overtaken_while_starting_changes_nothing(train: Train, monkeypatch: pytest.MonkeyPatch) -> None:
    metrics = parse_path(URI) / "metrics.jsonl"
    monkeypatch.setattr("raylm.training.run.check_cluster", lambda *_: metrics.write_bytes(b"other job"))
    with pytest.raises(RunDirError, match="contains another run"):
        train("training.resume=null")
    assert metrics.read_bytes() == b"other job"


@pytest.mark.usefixtures("bucket")
def test_a_replaced_job_leaves_the_newer_export_alone(tmp_path: Path) -> None:
    run = RunDir(tmp_path, "older", URI)
    (run.store / ".raylm-run").write_bytes(b"newer")
    (run.store / "export/config.json").write_bytes(b"newer")
    run.export.mkdir()
    (run.export / "config.json").write_bytes(b"older")
    with pytest.raises(RunDirError, match="taken over"):
        store_model(run, run.export)
    assert read_files(run.store / "export") == {"config.json": b"newer"}


def test_a_node_with_another_cache_folder_can_export(
    train: Train, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before_step(monkeypatch, 1, lambda: monkeypatch.setenv("HF_HOME", str(tmp_path / "other-node")))
    assert train("max_steps=1").export_dir == f"{URI}/export"
    assert read_attempts(parse_path(URI))[0].settings["run"]["output"] == "one"


@pytest.mark.parametrize(
    "method",
    [
        ["lora.target_modules=[q_proj,k_proj,v_proj,o_proj,up_proj,down_proj]"],
        [
            "training.method=lisa",
            "lora=null",
            "lisa.num_active_layers=1",
            "training.precision=bf16",
        ],
    ],
)
def test_resuming_and_exporting_download_what_they_need_once(
    method: list[str], train: Train, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    train(*method, "training.max_steps=1", "export.enabled=false")
    (file,) = (parse_path(URI) / "checkpoints/step-00000001").glob("*.safetensors")
    content = file.read_bytes()
    sizes = {name: tensor.nbytes for name, tensor in load(content).items()}
    header_bytes = len(content) - sum(sizes.values())
    weight_bytes = sum(size for name, size in sizes.items() if name.startswith("model/"))

    with record_checkpoint_downloads() as exporting:
        raylm.export(URI)
    assert sum(exporting.sizes) == header_bytes + weight_bytes
    assert len(exporting.sizes) <= 3
    assert not list(tmp_path.rglob("*.safetensors"))

    export = read_files(parse_path(URI) / "export")
    export_bytes = sum(tensor.nbytes for tensor in load(export["model.safetensors"]).values())
    usage = shutil.disk_usage(tmp_path)._replace(free=export_bytes + weight_bytes - 1)
    with monkeypatch.context() as patch, record_checkpoint_downloads() as refused:
        patch.setattr(shutil, "disk_usage", lambda _: usage)
        with pytest.raises(ModelError, match=f"the export needs .* HF_HOME .* `raylm export {URI} --step [0-9]+`"):
            raylm.export(URI)
    assert refused.sizes == [header_bytes]
    assert read_files(parse_path(URI) / "export") == export

    before_step(monkeypatch, 2, lambda: 1 / 0)
    with record_checkpoint_downloads() as resuming, pytest.raises(ZeroDivisionError):
        train(*method)
    assert sum(resuming.sizes) == len(content)
    assert len(resuming.sizes) <= 6
    assert len(resuming.urls) <= 100


class GoodEnough(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.stop("good enough")


def test_a_run_that_its_callback_ended_is_finished(train: Train, tmp_path: Path) -> None:
    settings = (f"run.storage_path={tmp_path}", "export.enabled=false")
    for _ in range(2):
        assert train(*settings, f"training.callbacks=[{__name__}:GoodEnough]").steps == 1
    assert train(*settings).steps == 3


@pytest.mark.slow
def test_machines_share_the_cache_for_data_in_the_runs_bucket(
    train: Train, tiny_model_dir: Path, tmp_path: Path
) -> None:
    file = "s3://data/rows.json"
    parse_path(file).write_bytes((tmp_path / "rows.json").read_bytes())
    in_bucket = (f"data.train={file}", f"data.eval={file}")
    cache = parse_path("s3://data/runs/.raylm-cache")
    raylm.plan(model=str(tiny_model_dir), data=file, storage_path="s3://data/runs", num_workers=1)
    assert not read_files(cache)
    train("max_steps=1", *in_bucket)
    assert {name.partition("/")[0] for name in read_files(cache)} == {"pieces", "rows", "tokens"}
    assert not list(tmp_path.glob("machine-0/raylm-*/data"))
    assert "cache: true" in (parse_path(URI) / "config.yaml").read_text(), "it would follow another storage_path"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PieceTokenizer, "tokenize", lambda *_, **__: 1 / 0)
        assert train("max_steps=2", *in_bucket).steps == 2
    delete_path(cache)
    RunDir(tmp_path, uri=URI).snapshots.delete_kept_rows()
    assert raylm.explain(URI, step=1)
    task = EvaluatedRows([ComparedRow(0, "", RowText("Hello"))])
    assert not search_training_rows(Ancestor(URI, started=0), {"a": task}, None)["a"].problem
    assert not read_files(cache), "a stranger's run would get copies of the files that it names"


def test_a_failed_report_does_not_cost_the_model(
    train: Train, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raylm.reports.run_report.find_outlier_rows", lambda *_: 1 / 0)
    result = train("max_steps=1")
    assert (result.export_dir, result.report) == (f"{URI}/export", "")
    assert "division by zero" in caplog.text
    assert train("max_steps=1") == result
    assert len(read_attempts(parse_path(URI))) == 1


def test_a_prefix_with_other_files_is_never_overwritten(train: Train) -> None:
    (parse_path(URI) / "config.yaml").write_bytes(b"mine")
    with pytest.raises(RunDirError, match="not a raylm run directory"):
        train("training.resume=null", "run.overwrite=true")


def test_written_bytes_are_heartbeats(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    beats: list[str] = []
    serialize = shard.serialize_shard

    def trickle(tensors: Mapping[str, Tensor], **options: bool) -> Iterator[memoryview]:
        chunks = serialize(tensors, **options)
        for chunk in itertools.islice(chunks, 2):
            beats.clear()
            yield chunk
            wait_until(lambda: beats, "the chunk counts as progress")
            time.sleep(0.05)
            assert beats == ["is saving step 1"], "a stalled write is no progress"
        yield from chunks

    monkeypatch.setattr(shard, "serialize_shard", trickle)
    monkeypatch.setattr("raylm.trainer.callbacks.checkpoints._POLL_S", 0.01)
    monkeypatch.setattr(Heartbeat, "_record_heartbeat", lambda _, activity: beats.append(activity))
    run_in_process(make_config(tiny_model_dir, tmp_path, "training.max_steps=1"), Rows())
    assert beats


def test_a_finished_run_is_the_result_of_its_reordered_file(train: Train, tmp_path: Path) -> None:
    def submit(texts: str, num_steps: int = 1) -> TrainResult:
        file = tmp_path / "rows.csv"
        file.write_text("prompt,completion\n" + "".join(f"say {text},{text}\n" for text in texts))
        return train(f"run.storage_path={tmp_path}", "export.enabled=false", f"max_steps={num_steps}", rows=str(file))

    result = submit("aabc")
    finished = read_files(tmp_path / "one")
    assert submit("caba") == result
    assert read_files(tmp_path / "one") == finished
    for texts, num_steps in (("abbc", 1), ("caba", 2)):
        with pytest.raises(CheckpointError, match=r"data\.train \(rows\) has changed"):
            submit(texts, num_steps)
    assert read_files(tmp_path / "one").items() >= finished.items()  # a refused start adds its data report


def test_an_adapter_is_exported_without_room_for_the_merged_model(
    train: Train, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    train(f"run.storage_path={tmp_path}", "export.enabled=false", "max_steps=1")
    usage = shutil.disk_usage(tmp_path)._replace(free=(tiny_model_dir / "model.safetensors").stat().st_size // 4)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr("raylm.exporting.checkpoint.export_and_read_back", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        raylm.export(tmp_path / "one")
    assert (tmp_path / "one/adapter/adapter_model.safetensors").is_file()


def test_exporting_the_best_checkpoint_names_a_better_step(
    train: Train, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings = (f"run.storage_path={tmp_path}", "checkpoint.interval_steps=null")
    assert train(*settings, "run.output=two").exported_step == 1
    train(*settings, "export.which=auto", "export.enabled=false")
    assert "had a better" not in caplog.text
    for export in (lambda: raylm.export(tmp_path / "one", "best"), lambda: train(*settings)):
        caplog.clear()
        export()
        assert "Exporting step 3. Step 1 had a better train/epoch" in caplog.text


def test_a_file_is_no_run(tmp_path: Path) -> None:
    file = tmp_path / "mine.gguf"
    file.touch()
    with pytest.raises(RunDirError) as raised:
        raylm.export(file)
    assert raised.value.where == str(file)
