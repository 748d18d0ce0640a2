"""An evaluation's verdicts and answers in the run's report and in the web UI."""

import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from fastapi.testclient import TestClient

from raylm.cli.entry import main
from raylm.config.evaluation import EvaluateConfig
from raylm.config.ui import UiConfig
from raylm.evaluation.comparison.report import TaskResult
from raylm.evaluation.comparison.statistics import Estimate
from raylm.evaluation.comparison.verdicts import Verdict
from raylm.evaluation.display.page import add_evaluation_to_run
from raylm.models.files.export_record import RECORD_FILE, ExportRecord
from raylm.models.resolved import Ancestor, ResolvedModel
from raylm.reports.answers import Breakdown, PartAccuracy, ShownAnswers, ShownText, TaskAnswers
from raylm.reports.run_evaluation import read_run_evaluation
from raylm.reports.run_report import write_run_report
from raylm.runs.events import read_start_time
from raylm.runs.run_dir import RunDir
from raylm.ui.app import create_app
from tests.reports.pages.parsing import Page
from tests.support.in_process import train
from tests.support.stages import configure_sft
from tests.ui.folders import write_run


@pytest.mark.integration
def test_the_command_in_a_report_adds_answers_to_it(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run = tmp_path / "my run"
    report = run / "report.html"
    settings = configure_sft(tiny_model_dir, run) | {"data.eval_ratio": 0.25}
    client = TestClient(create_app(UiConfig(folder=str(tmp_path), read_only=True)))
    command = shlex.join(["raylm", "evaluate", str(run)])

    step = train(settings).steps
    assert f"{command}." in Page(report.read_text()).text
    loader = Page(client.get("/views/run?name=my run").text).find("raylm-later")

    assert main(shlex.split(command)[1:]) == 0
    assert Page(client.get("/views/run?name=my run").text).find("raylm-later") != loader
    for html in (report.read_text(), client.get("/views/details?name=my run").text):
        assert html.count(f"<h4>{tiny_model_dir.name}</h4>") == html.count("<h4>my_run</h4>") > 0
        assert command not in Page(html).text
    (link,) = Page(report.read_text()).find("a")
    assert "Evaluation of my_run" in (run / unquote(link["href"] or "")).read_text()
    assert "held-out: loss" in Page(report.read_text()).text

    train(settings, ["resume=auto", f"max_steps={step + 1}"])
    assert f"Answers at step {step}<" in report.read_text()
    assert command in Page(report.read_text()).text
    assert f"exported at step {step + 1} hasn't been evaluated" in Page(report.read_text()).text

    train(settings, ["overwrite=true", "data.eval_ratio=0"])
    assert "Answers at step" not in report.read_text()
    assert f"{command} data=FILE" in Page(report.read_text()).text


ANSWERS = {"task": TaskAnswers([ShownAnswers("Why?", [ShownText("run", [("Because.", False)])])], num_rows=1)}


def describe_export(run: Path) -> ResolvedModel:
    ancestor = Ancestor(str(run), read_start_time(run))
    return ResolvedModel("run", str(run / "export"), run=str(run), step=1, ancestors=(ancestor,))


def add_answers_to_run(config: EvaluateConfig, model: ResolvedModel, answers: dict[str, TaskAnswers]) -> None:
    add_evaluation_to_run(config, model, [], answers, Path("evals/report/report.html"))


def is_added(model: ResolvedModel, **settings: object) -> bool:
    add_answers_to_run(EvaluateConfig.model_validate({"model": "run", **settings}), model, ANSWERS)
    return RunDir(Path(str(model.run))).evaluation.exists()


def make_result(task: str, metric: str, before: float, after: float, verdict: Verdict, rows: int = 30) -> TaskResult:
    scores = {"base": Estimate(before, 0, 1), "run": Estimate(after, 0, 1)}
    return TaskResult(task, metric, rows=rows, groups=rows, skipped=0, notes={}, scores=scores, verdict=verdict)


@pytest.mark.parametrize(("output", "links"), [("runs/evals/a b", ["#/evaluation?name=evals%2Fa+b"]), ("private", [])])
def test_the_page_and_the_report_lead_with_the_verdicts(tmp_path: Path, output: str, links: list[str]) -> None:
    run = write_run(tmp_path / "runs/run", [1])
    (tmp_path / output).mkdir(parents=True)
    (tmp_path / output / "report.json").touch()
    results = [make_result("chats", "loss", 2, 1, "better"), make_result("chats", "perplexity", 7.4, 2.7, "better")]
    results += [make_result(f"quiz{number}", "accuracy", 0.5, 0.5, "within noise") for number in range(6)]
    results.append(make_result("last", "accuracy", 0.9, 0.1, "worse"))
    add_evaluation_to_run(
        EvaluateConfig(model="run"), describe_export(run), results, {}, tmp_path / output / "report.html"
    )

    folder = (tmp_path / "runs").rename(tmp_path / "moved")
    page = Page(TestClient(create_app(UiConfig(folder=str(folder)))).get("/views/run?name=run").text)
    for shown in (page, Page((folder / "run/report.html").read_text())):
        words = " ".join(shown.text.split())
        assert (
            "base trained on rows.jsonl (method full, objective sft) worse last: accuracy 90.0% → 10.0% on 30 rows "
            "better chats: loss 2 → 1 on 30 rows within noise quiz0"
        ) in words
        assert "Step 1 compared with the base model. 2 more not shown." in words
    assert [link["href"] for link in page.find("a")] == links


def test_a_run_keeps_each_tasks_strongest_verdict(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])

    def add(task: str, verdict: Verdict, rows: int, step: int = 1, source: str = "a") -> list[tuple[str, str]]:
        results = [make_result(task, "loss", 2, 1, verdict, rows)]
        model = replace(describe_export(run), step=step)
        add_evaluation_to_run(
            EvaluateConfig(model="run"), model, results, {}, tmp_path / "report.html", [], {task: source}
        )
        return [(shown.task, shown.verdict) for shown in read_run_evaluation(RunDir(run)).verdicts]

    add("general", "worse", 50)
    both = [("general", "worse"), ("held-out", "better")]
    assert add("held-out", "better", 30) == both
    assert add("held-out", "cannot tell", 5) == both
    assert add("general", "within noise", 20) == both
    assert add("general", "cannot tell", 500) == both
    assert add("general", "within noise", 50) == [("general", "within noise"), ("held-out", "better")]
    assert add("held-out", "worse", 10, source="b")[::2] == [("held-out", "worse"), ("held-out", "better")]
    assert add("held-out", "cannot tell", 5, step=2) == [("held-out", "cannot tell")]


def test_a_bucket_runs_report_marks_an_outdated_verdict(tmp_path: Path, bucket: Any) -> None:
    working_copy = write_run(tmp_path / "run", [1, 1])
    add_answers_to_run(EvaluateConfig(model="run"), describe_export(working_copy), ANSWERS)
    ExportRecord(step=2).write(tmp_path)
    bucket.upload_file(str(tmp_path / RECORD_FILE), f"run/export/{RECORD_FILE}")
    report = write_run_report(RunDir(working_copy, uri="s3://data/run"))
    assert "exported at step 2 hasn't been evaluated" in Page(report.read_text()).text


def test_a_run_gets_only_its_own_before_and_after(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])
    model = describe_export(run)
    assert not is_added(model, against="other")
    assert not is_added(model, against=None)
    assert not is_added(replace(model, weights=str(run / "int4")))
    assert not is_added(replace(model, ancestors=(Ancestor(str(run), started=-1),)))
    assert is_added(model, data="test.jsonl")


def test_an_evaluation_without_answers_replaces_only_another_steps_answers(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])
    report = run / "report.html"
    config = EvaluateConfig(model="run")
    model = describe_export(run)

    add_answers_to_run(config, model, ANSWERS)
    add_answers_to_run(config, model, {})
    assert "Because." in report.read_text()
    assert "metrics=exact_match" not in report.read_text()

    add_answers_to_run(config, replace(model, step=2), {})
    assert "Because." not in report.read_text()
    assert "metrics=exact_match" in report.read_text()


def test_a_runs_page_has_the_breakdown_and_counts_all_mistakes(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])
    breakdown = Breakdown("label", [PartAccuracy("fee", 40, {"run": 0.25}, {"refund": 30})])
    answers = TaskAnswers(ANSWERS["task"].rows * 40, num_rows=40, num_wrong=30, breakdown=breakdown)
    add_answers_to_run(EvaluateConfig(model="run"), describe_export(run), {"task": answers})
    page = Page(TestClient(create_app(UiConfig(folder=str(tmp_path)))).get("/views/details?name=run").text)
    assert page.rows()["fee"] == ["40", "25.0%", "refund (30)"]
    assert "task: 30 mistakes in 40 answers" in page.text
    assert page.text.count("Because.") == 10


def test_private_rows_stay_out_of_another_users_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = write_run(tmp_path / "run", [1])
    monkeypatch.setattr("os.geteuid", lambda: run.stat().st_uid + 1)
    assert not is_added(describe_export(run), data="private.jsonl")
    assert not is_added(describe_export(run), tasks="private.yaml")
    assert is_added(describe_export(run))


def test_an_unwritable_report_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = write_run(tmp_path / "run", [1])
    (run / "report.html").mkdir()
    add_answers_to_run(EvaluateConfig(model="run"), describe_export(run), ANSWERS)
    assert "report.html" in caplog.text
