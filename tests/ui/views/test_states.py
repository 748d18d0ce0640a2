"""Pages say what state a thing is in, and never present an old result as the current one."""

import json
import shutil
from dataclasses import replace

import pytest
from fastapi.testclient import TestClient

import raylm
from raylm.config.evaluation import EvaluateConfig
from raylm.config.ui import UiConfig
from raylm.data.tokenization.report import DataReport
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.results import write_results
from raylm.models.files.export_record import ExportRecord
from raylm.runs.parents import link_parent
from raylm.tuning.trials import write_trial
from raylm.ui.app import create_app
from tests.reports.pages.parsing import Page
from tests.ui.folders import write_run
from tests.ui.views.support import write_evaluation, write_sweep, write_validated_run


@pytest.fixture
def show(tmp_path):
    client = TestClient(create_app(UiConfig(folder=str(tmp_path))))
    return lambda view, **query: Page(client.get(f"/views/{view}", params=query).raise_for_status().text)


def read_words(page):
    return " ".join(page.text.split())


def test_a_files_version_follows_its_rows_but_not_how_many_are_evaluated(tmp_path):
    file = tmp_path / "val.csv"

    def read_versions(answers, **settings):
        file.write_text("prompt,response\n" + "".join(f"q{row},{answer}\n" for row, answer in enumerate(answers)))
        return {job.version for job in read_dataset_jobs(EvaluateConfig(model="m", data=str(file), **settings))}

    first = read_versions("abab")
    assert read_versions("abab", max_rows=2, metrics="exact_match") == first
    assert len(first | read_versions("abaa", max_rows=2) | read_versions("aba")) == 3


@pytest.mark.parametrize(
    ("settings", "is_exported", "is_interrupted"),
    [
        ({}, False, True),
        ({}, True, True),
        ({"budget": {"time_s": 60}}, False, True),
        ({"budget": {"time_s": 60}}, True, False),
        ({"budget": {"tokens": 60}, "export_best": False}, False, False),
    ],
)
def test_an_interrupted_sweep_has_no_winner(show, tmp_path, settings, is_exported, is_interrupted):
    sweep = tmp_path / "rates"
    *_, leader = write_sweep(sweep, [2.0, 1.0])
    write_trial(sweep, replace(leader, state="unfinished"))
    (sweep / "sweep.yaml").write_text(json.dumps({"metric": "eval/loss", **settings}))
    if not is_exported:
        shutil.rmtree(sweep / "trials/0001/export")
    text = read_words(show("sweep", name="rates"))
    assert (f"raylm sweep --resume {sweep}" in text) == is_interrupted
    assert ("winner trial 1" in text) == ("sweep winner" in show("runs").text) != is_interrupted


def test_the_list_leads_with_a_regression_and_then_with_answers(show, tmp_path):
    folders = [tmp_path / "evals" / name for name in ("base", "tuned")]
    for is_new, folder in enumerate(folders):
        folder.mkdir(parents=True)
        rows = [{"id": row, "question": f"q{row}"} for row in range(30)]
        losses = [row | {"nats": 2.0 - is_new, "tokens": 1, "bytes": 1} for row in rows]
        gained = [row | {"correct": bool(is_new)} for row in rows]
        lost = [row | {"correct": not is_new} for row in rows]
        write_results(folder, {"a": losses, "b": losses, "c": gained, "d": lost})
    raylm.compare(*folders)
    assert "d accuracy 0.0% worse c accuracy 100.0% better a loss" in read_words(show("runs"))


def test_an_evaluation_says_when_its_run_holds_another_model(show, tmp_path):
    run = write_validated_run(tmp_path / "run", 1.0)
    name = write_evaluation(run, tmp_path / "evals", num_right=90).relative_to(tmp_path).as_posix()
    assert "earlier model" not in show("evaluation", name=name).text
    (run / "export").mkdir()
    ExportRecord(step=9).write(run / "export")
    assert "tuned has exported step 9 since" in show("evaluation", name=name).text
    run.rename(tmp_path / "old")
    write_run(run, [1])
    page = show("evaluation", name=name)
    assert page.find("a") == []
    assert all("tuned has been replaced by another run" in each.text for each in (page, show("runs")))


def test_a_runs_parent_has_its_own_name(show, tmp_path):
    parent = tmp_path / "triage/export"
    parent.mkdir(parents=True)
    (parent / "config.json").write_text("{}")
    for name in "ab":
        link_parent(write_validated_run(tmp_path / name, 1.0, {"model.path": str(parent)}), "model.path", str(parent))
    pages = [show("runs"), show("run", name="a"), show("details", name="a"), show("compare", run=["a", "b"])]
    assert "triage trained on" in read_words(pages[1])
    assert "All settings are the same" in pages[-1].text
    assert not any("parent-export" in page.text for page in pages)


def test_skipped_rows_are_a_warning(show, tmp_path):
    run = write_run(tmp_path / "run", [1])
    summary = DataReport(26, [], {"blank": 1, "malformed": 3}, 0, 0).summarize()
    (run / "data.json").write_text(json.dumps(summary))
    assert "Skipped 3 of 30 training rows" in show("run", name="run").text
