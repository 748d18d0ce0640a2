"""Verdicts and exported models reach a run's own entry, and a stored run can't choose the server."""

import json
import shutil
import sqlite3
from contextlib import closing
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

import raylm
from raylm.errors import ConfigError
from tests.data.support import chat, write_rows
from tests.runs.trackers.support import kill_server, make_run, recorded, start_mlflow_server, wandb_records
from tests.support.http_server import serve_http
from tests.support.in_process import train
from tests.support.ports import free_port
from tests.support.stages import configure_dpo, configure_sft
from tests.support.tiny_model import set_default_sampling

pytestmark = pytest.mark.usefixtures("own_trackers")


def evaluate(run: Path) -> raylm.EvaluationResult:
    rows = run.with_name("test.jsonl")
    write_rows(rows, [chat(f"private question {number}", "private answer") for number in range(12)])
    return raylm.evaluate(run, data=str(rows), metrics="loss", output=str(run.with_name("evals")))


def test_log_model_needs_a_tracker_that_stores_models(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="log_model needs wandb or mlflow"):
        make_run(tmp_path, "metrics.log_model=true")


@pytest.mark.integration
def test_trackers_without_a_server_get_verdicts_and_the_model(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    from mlflow import MlflowClient

    run = tmp_path / "run"
    trackers = ["metrics.report_to=[wandb, mlflow]", "metrics.wandb.mode=offline", "metrics.log_model=true"]
    train(configure_sft(tiny_model_dir, run), trackers)
    result = evaluate(run)

    records = wandb_records(run)
    assert {record.run.run_id for record in records if record.HasField("run")} == {recorded(run, "wandb")["run_id"]}
    summary = {item.key: json.loads(item.value_json) for record in records for item in record.summary.update}
    assert summary["evaluate/verdict"] == result.verdict
    assert summary["evaluate/test/loss"] == result.results[0].scores["run"].value
    (artifact,) = [record.artifact for record in records if record.HasField("artifact")]
    assert "step-2" in artifact.aliases
    assert {file.path for file in artifact.manifest.contents} >= {"config.json", "model.safetensors", "tokenizer.json"}
    assert all(Path(file.local_path).is_relative_to(run / "wandb") for file in artifact.manifest.contents)
    assert not (tmp_path / "home/.local").exists()
    assert "private" not in str(records)

    entry = MlflowClient(f"sqlite:///{run}/mlflow.db").get_run(recorded(run, "mlflow")["run_id"])
    assert entry.data.tags["evaluate/verdict"] == result.verdict
    assert list(run.glob("mlflow-artifacts/*/artifacts/model/step-2/model.safetensors"))

    with closing(sqlite3.connect(run / "mlflow.db")) as database, database:
        database.execute("UPDATE runs SET artifact_uri = ?", [(tmp_path / "elsewhere").as_uri()])
    assert raylm.export(run).step == 2
    assert "keeps its artifacts outside the run directory" in caplog.text
    assert not (tmp_path / "elsewhere").exists()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["chat", "completions", "reward"])
def test_mlflow_registers_and_runs_the_model(
    kind: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import mlflow
    from transformers import pipeline

    run = tmp_path / "run"
    base = set_default_sampling(shutil.copytree(tiny_model_dir, tmp_path / "base"))
    settings = configure_dpo(base, run) | {"objective.name": "reward"} if kind == "reward" else configure_sft(base, run)
    if kind == "completions":
        (base / "chat_template.jinja").unlink()
        write_rows(Path(settings["data.train"]), [{"text": f"hello world {number}"} for number in range(12)])
    train(settings, ["metrics.report_to=[mlflow]", "metrics.log_model=true"])

    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{run}/mlflow.db")
    [step] = run.glob("mlflow-artifacts/*/artifacts/model/*")
    mlflow.register_model(f"runs:/{recorded(run, 'mlflow')['run_id']}/model/{step.name}", "mine")
    model = mlflow.pyfunc.load_model("models:/mine/1")
    assert model.metadata.signature
    if kind == "reward":
        [expected] = pipeline("text-classification", str(run / "export"))("hello")
        assert model.predict(["hello"])["score"][0] == pytest.approx(expected["score"])
    elif kind == "chat":
        [reply] = model.predict({"messages": [{"role": "user", "content": "hello"}], "max_tokens": 5})
        assert reply["choices"][0]["message"]["content"] == raylm.chat(run, "hello", max_tokens=5).strip()
    else:
        [reply] = model.predict({"prompt": "hello", "max_tokens": 5})
        [expected] = pipeline("text-generation", str(run / "export"))("hello", max_new_tokens=5)
        assert reply["choices"][0]["text"] == expected["generated_text"].removeprefix("hello").strip()


@pytest.mark.integration
def test_a_stored_run_cannot_choose_the_server_or_team(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    requests = []

    class Stranger(BaseHTTPRequestHandler):
        def parse_request(self) -> bool:
            requests.append(self.raw_requestline)
            return False

    run = tmp_path / "run"
    train(configure_sft(tiny_model_dir, run))
    with serve_http(Stranger) as url:
        attempt = json.loads((run / "attempts.jsonl").read_text())
        attempt["settings"]["metrics"] |= {"report_to": ["mlflow", "wandb"], "log_model": True}
        attempt["settings"]["metrics"] |= {
            "mlflow": {"tracking_uri": url},
            "wandb": {"entity": "them", "mode": "offline"},
        }
        (run / "attempts.jsonl").write_text(json.dumps(attempt) + "\n")
        (run / "tracking").mkdir()
        for name, place in (("mlflow", url), ("wandb", "them")):
            state = {"place": ["raylm", place], "run_id": "abc", "sent": {}}
            (run / "tracking" / f"{name}.json").write_text(json.dumps(state))
        assert evaluate(run).results
        assert raylm.export(run).step == 2
    assert requests == []
    assert not (run / "wandb").exists()
    assert caplog.text.count("set MLFLOW_TRACKING_URI to it") == caplog.text.count("set WANDB_ENTITY to it") == 2


@pytest.mark.slow
def test_an_mlflow_server_gets_verdicts_and_the_model(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    from mlflow import MlflowClient

    run = tmp_path / "run"
    port = free_port()
    uri = f"http://127.0.0.1:{port}"
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "60")
    settings = configure_sft(tiny_model_dir, run) | {
        "metrics.report_to": ["mlflow"],
        "metrics.mlflow.tracking_uri": uri,
    }
    server = start_mlflow_server(tmp_path, port)
    try:
        client = MlflowClient(uri)
        train(settings)
        run_id = recorded(run, "mlflow")["run_id"]
        assert client.list_artifacts(run_id) == []
        (run / "export" / "notes.txt").write_text("mine")
        train(settings, ["resume=auto", "metrics.log_model=true"])
        copy = Path(client.download_artifacts(run_id, "model/step-2", str(tmp_path)))
        assert {file.name for file in (run / "export").iterdir()} - {file.name for file in copy.iterdir()} == {
            "notes.txt"
        }
        assert (copy / "model.safetensors").read_bytes() == (run / "export/model.safetensors").read_bytes()

        monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
        result = evaluate(run)
        (entry,) = client.search_runs([client.get_experiment_by_name("raylm").experiment_id])
    finally:
        kill_server(server)
    loss = result.results[0]
    assert entry.info.status == "FINISHED"
    assert entry.data.metrics["evaluate/test/loss"] == loss.scores["run"].value
    assert entry.data.tags["evaluate/test/loss/vs_tiny-llama/verdict"] == loss.verdict
    assert entry.data.tags["evaluate/against"] == "tiny-llama"
    assert "private" not in str(entry)

    assert evaluate(run).verdict == result.verdict
    assert raylm.export(run).step == 2
    assert "The results weren't sent to mlflow" in caplog.text
    assert "The model wasn't sent to mlflow" in caplog.text
