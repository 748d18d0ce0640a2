"""An evaluation's verdicts and answers in the run's report and in the web UI."""

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
from fastapi.testclient import TestClient

from raylm.cli.entry import main
from raylm.config.evaluation import ComparisonConfig, EvaluateConfig
from raylm.config.ui import UiConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.duplicates.search import DuplicateExample
from raylm.evaluation.comparison.report import TaskResult
from raylm.evaluation.comparison.statistics import Estimate
from raylm.evaluation.comparison.table import format_metric
from raylm.evaluation.comparison.verdicts import Verdict
from raylm.evaluation.display.page import EvaluationReport, add_evaluation_to_run
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.results import write_results
from raylm.evaluation.run import compare_folders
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
    (link,) = {link["href"] for link in Page(report.read_text()).find("a")}
    evaluation = run / unquote(link or "")
    assert "Evaluation of my_run" in Page(evaluation.read_text()).text
    (back,) = Page(evaluation.read_text()).find("a")
    assert (evaluation.parent / unquote(back["href"] or "")).samefile(report)
    assert "held-out: loss" in Page(report.read_text()).text

    train(settings, ["resume=auto", f"max_steps={step + 1}"])
    assert f"Answers at step {step}<" in report.read_text()
    assert command in Page(report.read_text()).text
    assert f"exported at step {step + 1} hasn't been evaluated" in Page(report.read_text()).text

    train(settings, ["overwrite=true", "data.eval_ratio=0"])
    assert "Answers at step" not in report.read_text()
    assert f"{command} data=FILE" in Page(report.read_text()).text


ANSWERS = {"task": TaskAnswers([ShownAnswers("Why?", [ShownText("run", [("Because.", False)])])], num_rows=1)}
TASKS = ("test", "test-answers")


def describe_export(run: Path) -> ResolvedModel:
    ancestor = Ancestor(str(run), read_start_time(run))
    return ResolvedModel("run", str(run / "export"), run=str(run), step=1, ancestors=(ancestor,))


def make_job(name: str, file: str = "rows.csv") -> Job:
    return Job(name, [SourceFile(file)], [])


def add_answers_to_run(config: EvaluateConfig, model: ResolvedModel, answers: dict[str, TaskAnswers]) -> None:
    add_evaluation_to_run(config, model, [make_job("task")], [], answers, Path("evals/report/report.html"))


def is_added(model: ResolvedModel, **settings: object) -> bool:
    add_answers_to_run(EvaluateConfig.model_validate({"model": "run", **settings}), model, ANSWERS)
    return RunDir(Path(str(model.run))).evaluation.exists()


def make_result(task: str, metric: str, before: float, after: float, verdict: Verdict, rows: int = 30) -> TaskResult:
    scores = {"base": Estimate(before, 0, 1), "run": Estimate(after, 0, 1)}
    return TaskResult(task, metric, rows=rows, groups=rows, skipped=0, notes={}, scores=scores, verdict=verdict)


@pytest.mark.parametrize(
    ("output", "links"), [("runs/evals/a b", ["#/evaluation?name=evals%2Fa+b"] * 8), ("private", [])]
)
def test_the_page_and_the_report_lead_with_the_verdicts(tmp_path: Path, output: str, links: list[str]) -> None:
    run = write_run(tmp_path / "runs/run", [1])
    (tmp_path / output).mkdir(parents=True)
    (tmp_path / output / "report.json").touch()
    results = [make_result("chats", "loss", 2, 1, "better"), make_result("chats", "perplexity", 7.4, 2.7, "better")]
    results += [make_result(f"quiz{number}", "accuracy", 0.5, 0.5, "within noise") for number in range(6)]
    results.append(make_result("last", "accuracy", 0.9, 0.1, "worse"))
    jobs = [make_job(result.task) for result in results]
    add_evaluation_to_run(
        EvaluateConfig(model="run"), describe_export(run), jobs, results, {}, tmp_path / output / "report.html"
    )

    folder = (tmp_path / "runs").rename(tmp_path / "moved")
    page = Page(TestClient(create_app(UiConfig(folder=str(folder)))).get("/views/run?name=run").text)
    for shown in (page, Page((folder / "run/report.html").read_text())):
        words = " ".join(shown.text.split())
        assert "objective sft) worse last: accuracy 90.0% → 10.0% on 30 rows rows.csv" in words
        assert "better chats: loss 2 → 1 on 30 rows rows.csv" in words
        assert "Step 1 compared with the base model." in words
    assert [link["href"] for link in page.find("a")] == links


def test_a_run_keeps_each_tasks_strongest_verdict(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])

    def add(task, verdict, rows, step=1, source="a", version="first"):
        results = [make_result(task, "loss", 2, 1, verdict, rows)]
        model = replace(describe_export(run), step=step)
        jobs = [replace(make_job(task, source), version=version)]
        add_evaluation_to_run(EvaluateConfig(model="run"), model, jobs, results, {}, tmp_path / "report.html")
        return [(shown.task, shown.verdict) for shown in read_run_evaluation(RunDir(run)).verdicts]

    add("general", "worse", 50)
    both = [("general", "worse"), ("held-out", "better")]
    assert add("held-out", "better", 30) == both
    assert add("held-out", "cannot tell", 5) == both
    assert add("general", "within noise", 20) == both
    assert add("general", "cannot tell", 500) == both
    assert add("general", "within noise", 50) == [("general", "within noise"), ("held-out", "better")]
    assert add("held-out", "worse", 10, source="b")[::2] == [("held-out", "worse"), ("held-out", "better")]
    assert add("held-out", "within noise", 9, source="b", version="corrected")[0] == ("held-out", "within noise")
    assert add("held-out", "cannot tell", 5, step=2) == [("held-out", "cannot tell")]


def test_each_verdict_stays_with_its_own_file_answers_and_report(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [1])
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))

    def evaluate(month: str, num_rows: int) -> str:
        jobs = [make_job(task, f"https://ann:hunter2@host/{month}/test.csv?key=hunter2") for task in TASKS]
        folders = [tmp_path / "evals" / name for name in ("base", "run")]
        for folder, nats in zip(folders, (2.0, 1.0), strict=True):
            line = {"question": f"{month} of {num_rows}", "answer": "a", "nats": nats, "tokens": 1, "bytes": 1}
            folder.mkdir(parents=True, exist_ok=True)
            write_results(folder, {task: [{"id": row, **line} for row in range(num_rows)] for task in TASKS})
        result = compare_folders(folders, ComparisonConfig(), {job.name: job.location for job in jobs})
        report = Path(result.report)
        model = describe_export(run)
        add_evaluation_to_run(EvaluateConfig(model="run"), model, jobs, result.results, result.answers, report)
        return report.parent.name

    january = evaluate("jan", 40)
    assert evaluate("jan", 40) == january
    assert evaluate("jan", 12) != january
    february = evaluate("feb", 24)

    page = Page((run / "report.html").read_text())
    words = " ".join(page.text.split())
    shown = re.findall(r"test-answers: loss 2 → 1 on (\d+) rows \S+/(\w+)/test.csv \d{4}-", words)
    assert shown == [("24", "feb"), ("40", "jan")]
    assert list(dict.fromkeys(link["href"] for link in page.find("a"))) == [
        f"./../evals/{name}/report.html" for name in (february, january)
    ]
    assert set(re.findall(r"(?:jan|feb) of \d+", words)) == {"jan of 40", "feb of 24"}
    _, file, _, date = Page(client.get("/views/runs").text).rows()[f"evals/{january}"]
    assert file.endswith("host/jan/test.csv")
    assert f"{date} test: {file}" in " ".join(
        Page(client.get(f"/views/evaluation?name=evals/{january}").text).text.split()
    )
    assert not any(b"hunter2" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())


@pytest.mark.parametrize(("num_answers", "reports"), [(40, ["", "latest"]), (12, ["", "", "latest"])])
def test_a_stored_report_only_joins_the_verdicts_that_fit_its_answers(
    tmp_path: Path, num_answers: int, reports: list[str]
) -> None:
    shown = {"metric": "loss", "num_rows": 40, "scores": "2 → 1", "verdict": "better"}
    verdicts = [{"task": task, **shown} for task in ("other", *TASKS, "test-answers without near duplicates")]
    answers = {"test-answers": {"rows": [], "num_rows": num_answers, "num_wrong": 8}}
    run = RunDir(tmp_path)
    run.evaluation.write_text(json.dumps({"step": 1, "verdicts": verdicts, "answers": answers, "report": "latest"}))
    datasets = read_run_evaluation(run).datasets
    assert [len(dataset.verdicts) for dataset in datasets[:2]] == [1, 3]
    assert [dataset.report for dataset in datasets] == reports
    assert datasets[-1].answers["test-answers"].num_wrong == 8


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
    assert not re.search(r"rows\.csv|Because", RunDir(run).evaluation.read_text())
    assert "metrics=exact_match" in (run / "report.html").read_text()


def test_an_unwritable_report_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = write_run(tmp_path / "run", [1])
    (run / "report.html").mkdir()
    add_answers_to_run(EvaluateConfig(model="run"), describe_export(run), ANSWERS)
    assert "report.html" in caplog.text


def test_a_datasets_near_duplicates_are_shown_once() -> None:
    examples = [DuplicateExample("a.csv: line 2", "my orders", "a.csv: line 9", "my order")]
    report = EvaluationReport(["run"], [], [], [], {}, {"test": examples, "test-answers": examples})
    assert report.duplicates_by_dataset == {"test": examples}


def test_a_large_perplexity_has_no_exponent() -> None:
    assert format_metric("perplexity", -10880.4, sign="+") == "-10,880"
