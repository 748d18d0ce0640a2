"""An evaluation's answers in the run's report and in the web UI."""

import shlex
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from raylm.cli.entry import main
from raylm.config.ui import UiConfig
from raylm.evaluation.page import add_answers_to_run
from raylm.ui.app import create_app
from tests.reports.pages.parsing import Page
from tests.support.in_process import train
from tests.support.stages import configure_sft
from tests.ui.folders import write_run


@pytest.mark.lengthy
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

    train(settings, ["resume=auto", f"max_steps={step + 1}"])
    assert f"Answers at step {step}," in report.read_text()
    assert command in Page(report.read_text()).text

    train(settings, ["overwrite=true", "data.eval_ratio=0"])
    assert "Answers at step" not in report.read_text()
    assert f"{command} data=FILE" in Page(report.read_text()).text


def test_an_unwritable_report_only_warns(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = write_run(tmp_path / "run", [1])
    (run / "report.html").mkdir()
    add_answers_to_run(str(run), 1, {"task": [{"question": "Why?", "run": "Because."}]})
    assert "report.html" in caplog.text
