"""What earlier releases stored opens whole, with the results that their own code gave."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import raylm
from raylm.cli.entry import main
from raylm.data.duplicates.texts import ComparedRow, RowText
from raylm.errors import CheckpointError
from raylm.evaluation.display.page import read_evaluation_report
from raylm.evaluation.overlap.training_rows import EvaluatedRows, _search_run
from raylm.reports.run_evaluation import read_run_evaluation
from raylm.runs.attempts import read_attempts
from raylm.runs.run_dir import RunDir
from raylm.tuning.sweep_file import read_sweep_file
from raylm.tuning.trials import read_trials
from tests.stored.support import ARCHIVES, read_files, read_losses, unpack
from tests.stored.write_examples import GENERATE, STOPPED_RUNS
from tests.support import in_process
from tests.ui.api import open_api

OFFLINE_RUNS = [name for name in STOPPED_RUNS if name != "grpo"]


@pytest.fixture(params=ARCHIVES, ids=lambda archive: archive.name.partition(".")[0])
def archive(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return request.param


@pytest.fixture
def expected(archive, tmp_path):
    return unpack(archive, tmp_path)


def test_reading_gives_the_recorded_results_and_changes_nothing(expected, tmp_path, capsys):
    before = read_files(tmp_path)
    assert main(["runs", "runs", "--json"]) == 0
    listed = {run["run"]: run for run in json.loads(capsys.readouterr().out)["runs"]}
    assert listed.keys() == {run["run"] for run in expected["runs"]["runs"]}
    for run in expected["runs"]["runs"]:
        summary = {key: listed[run["run"]][key] for key in run}  # later releases may add fields
        assert summary == pytest.approx(run | {"date": summary["date"]})  # it's a local time
    for name, rows in expected["explain"].items():
        explained = raylm.explain(f"runs/{name}", step=1)
        assert sorted([row.row, row.loss, row.text] for row in explained) == sorted(rows), name

    stored = json.loads(Path("runs/done/raylm-evaluation.json").read_text())
    (stored,) = stored.get("datasets", [stored])  # format 16 has a list of them
    evaluation = read_run_evaluation(RunDir(tmp_path / "runs/done"))
    assert [shown.scores for shown in evaluation.verdicts] == [shown["scores"] for shown in stored["verdicts"]]
    assert evaluation.verdicts
    assert "What is" in next(iter(evaluation.datasets[-1].answers.values())).rows[0].question
    assert evaluation.datasets[-1].report == stored["report"]
    (folder,) = Path("evaluations").glob("report-*")
    report = read_evaluation_report(folder)
    assert report.table == json.loads((folder / "report.json").read_text())["table"]
    assert {"done", "model"} <= {text.heading for text in next(iter(report.answers.values())).rows[0].texts}
    assert read_files(tmp_path) == before


def test_the_web_ui_shows_the_runs_and_the_job(expected, tmp_path):
    with open_api(tmp_path / "runs", tmp_path / "model") as api:
        job = api.http.get(f"/v1/fine_tuning/jobs/{expected['job']['id']}").json()
        assert expected["job"].items() <= job.items()
        assert api.client.fine_tuning.jobs.list_events(job["id"]).data
        assert api.client.files.retrieve(job["training_file"]).filename == "sums.csv"
        assert "sums.csv" in api.http.get("/views/runs").text
        assert "What is" in api.http.get("/views/details?name=done").text
        assert "finished" in api.http.get("/views/sweep?name=sweep").text


def test_a_sweep_keeps_its_search(expected, archive):
    search = raylm.SweepConfig(**read_sweep_file(Path("runs/sweep"))).search_name
    assert search == ("random" if "12" in archive.name else "grid")


@pytest.mark.integration
def test_reports_and_exports_are_made_again(expected):
    for name in ("done", "lisa", "dpo", "plain", "sweep/best"):
        assert main(["report", f"runs/{name}"]) == 0
        again = Path(raylm.export(f"runs/{name}", output=f"again/{name}").export_dir)
        first = Path("runs", name, "export")
        weights = load_file(first / "model.safetensors")
        torch.testing.assert_close(load_file(again / "model.safetensors"), weights, rtol=0, atol=1e-7)
        assert (again / "chat_template.jinja").read_text() == (first / "chat_template.jinja").read_text()
    assert main(["report", "runs/grpo"]) == 0


@pytest.mark.integration
def test_a_run_is_evaluated_against_its_base(expected, ray_cluster):
    losses = read_losses(Path("runs/done"))
    stored = [str(next(Path("evaluations").glob(f"{name}-*"))) for name in ("model", "done")]
    (result,) = raylm.evaluate("runs/done", metrics="loss", output="evaluations").results
    scores = [score.value for score in result.scores.values()]
    assert scores == pytest.approx([losses["eval/loss@0"], losses["eval/loss@4"]], abs=1e-4)
    assert main(["evaluate", "--compare", *stored]) == 0


@pytest.mark.integration
def test_a_run_keeps_the_fallback_template_of_its_release(expected):
    (result,) = raylm.evaluate("runs/plain", metrics="loss", output="evaluations").results
    base_loss = next(iter(result.scores.values())).value
    assert base_loss == pytest.approx(expected["metrics"]["plain"]["eval/loss@0"], abs=1e-4)
    model, *settings = STOPPED_RUNS["plain"]
    in_process.train(None, [f"model={model}", *settings, "output=runs/plain", "resume=auto", "callbacks=[]"])
    assert read_losses(Path("runs/plain")) == pytest.approx(expected["metrics"]["plain"], abs=2e-4)


@pytest.mark.integration
@pytest.mark.parametrize("name", OFFLINE_RUNS)
def test_a_run_resumes_with_the_losses_of_its_own_release(name, expected, request):
    if name == "streamed":
        request.getfixturevalue("ray_cluster")
    held_out = read_files(Path("runs", name)).get(Path("runs", name, "held-out.jsonl"))
    in_process.train(Path("runs", name, "config.yaml"), ["resume=auto", "callbacks=[]"])
    assert read_losses(Path("runs", name)) == pytest.approx(expected["metrics"][name], abs=2e-4)
    assert read_files(Path("runs", name)).get(Path("runs", name, "held-out.jsonl")) == held_out


@pytest.mark.integration
@pytest.mark.parametrize("name", ["excel", "numbers", "streamed"])
def test_a_run_with_typed_values_is_checked_for_leaks(name, expected):
    tasks = {"task": EvaluatedRows([ComparedRow(0, "question 0", RowText("Tax?", "1.0"))])}
    assert not _search_run(RunDir(Path("runs", name).absolute()), tasks, None)["task"].problem


@pytest.mark.integration
def test_a_run_with_typed_values_refuses_an_edited_file(expected):
    file = Path("prices.jsonl")
    file.write_text(file.read_text().replace(".00}", ".25}"))
    with pytest.raises(CheckpointError, match="has changed"):
        in_process.train(Path("runs/numbers/config.yaml"), ["resume=auto", "callbacks=[]"])


@pytest.mark.integration
def test_the_original_command_finds_its_run_finished(expected, tmp_path):
    before = read_files(tmp_path / "runs/done")
    settings = ["model=model", "data=sums.csv", "eval_ratio=0.2", "max_steps=4", "output=runs/done", "resume=auto"]
    assert in_process.train(None, settings).steps == 4
    assert read_files(tmp_path / "runs/done") == before


@pytest.mark.integration
def test_a_moved_run_resumes_and_exports(archive, tmp_path):
    expected = unpack(archive, tmp_path, as_moved=True)
    inputs = ["model=model", "data=sums.csv", "resume=auto"]
    result = in_process.train(Path("runs/lora/config.yaml"), [*inputs, "callbacks=[]"])
    assert result.export_dir == str(tmp_path / "runs/lora/export")
    assert read_losses(Path("runs/lora")) == pytest.approx(expected["metrics"]["lora"], abs=2e-4)
    in_process.train(Path("runs/done/config.yaml"), inputs)
    assert raylm.export("runs/done", output="again").step == 4
    assert "What is" in raylm.explain("runs/done", step=1)[0].text


@pytest.mark.integration
def test_a_moved_sweep_continues_and_exports_its_winner(archive, tmp_path, ray_cluster):
    unpack(archive, tmp_path, as_moved=True)
    for file in Path("runs/sweep/best/export").iterdir():
        file.unlink()
    first = read_trials(Path("runs/sweep"))
    result = raylm.sweep("sweep.yaml", resume="auto", trials=3 if archive == ARCHIVES[0] else 2)
    trials = read_trials(Path("runs/sweep"))
    assert all(trial.state == "finished" for trial in trials.values())
    assert [trials[number].reports for number in first] == [trial.reports for trial in first.values()]
    assert len(trials) == (3 if archive == ARCHIVES[0] else 2)
    assert read_sweep_file(Path("runs/sweep"))["search"] == {"name": "random" if "12" in archive.name else "grid"}
    assert Path(result.export_dir, "model.safetensors").is_file()
    assert read_attempts(Path("runs/sweep/best"))[-1].load_config().model.path == str(tmp_path / "model")


@pytest.mark.integration
def test_generation_continues(expected, capsys):
    assert main([*GENERATE, "output=answers.jsonl", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["resumed"] == 6
    (log,) = Path(".unfinished.jsonl.raylm").glob("batches-*")
    num_finished = sum(len(json.loads(line)["rows"]) for line in log.read_text().splitlines())
    assert main([*GENERATE, "output=unfinished.jsonl", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["resumed"] == num_finished > 0
    assert Path("unfinished.jsonl").read_text() == Path("answers.jsonl").read_text()


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_an_online_run_and_a_job_resume(expected, tmp_path, ray_cluster):
    assert in_process.train(Path("runs/grpo/config.yaml"), ["resume=auto", "callbacks=[]"]).steps == 6
    with open_api(tmp_path / "runs", tmp_path / "model") as api:
        api.client.fine_tuning.jobs.resume(expected["job"]["id"])
        assert api.wait_for(expected["job"]["id"], "succeeded").fine_tuned_model == "job"
