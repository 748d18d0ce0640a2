"""The views of runs, sweeps and evaluations, compared with the files that they read."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest
from starlette.testclient import TestClient

import raylm
from raylm.config.ui import UiConfig
from raylm.data.duplicates.search import DuplicateExample, NearDuplicates
from raylm.models.files.export_record import RECORD_FILE, ExportRecord
from raylm.runs.checkpoints.layout import META_FILE, CheckpointMeta, format_checkpoint_name
from raylm.runs.events import (
    Message,
    Phase,
    PhaseStart,
    append_event,
)
from raylm.runs.run_dir import MARKER, RunDir
from raylm.storage.locks import lock_file
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.ranking import build_ranking
from raylm.tuning.report import write_sweep_report
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trials import Trial, write_trial
from raylm.ui.app import create_app
from tests.evaluation.support import store_duplicates
from tests.reports.pages.parsing import NASTY, Page
from tests.support.history import write_end, write_metrics
from tests.ui.commands.support import write_exported_run
from tests.ui.folders import write_run
from tests.ui.views.support import write_evaluation, write_sweep


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "runs").mkdir()
    return tmp_path / "runs"


@pytest.fixture
def client(folder: Path) -> TestClient:
    return TestClient(create_app(UiConfig(folder=str(folder))))


def show(client: TestClient, view: str, **query: object) -> Page:
    response = client.get(f"/views/{view}", params=query)
    assert response.status_code == 200, response.text
    return Page(response.text)


def list_runs(client: TestClient) -> dict[str, list[str]]:
    """Returns state, result and step by name."""
    return {row[1]: row[2:5] for row in show(client, "runs").tables[0][1:]}


def test_the_list_follows_a_run_until_its_process_ends(client: TestClient, folder: Path) -> None:
    assert "has no runs yet" in show(client, "runs").text
    write_run(folder / "team/first", [3, 2])
    run = write_run(folder / "second", [5], last_phase="training")
    with lock_file(run / MARKER):
        assert list_runs(client) == {"team/first": ["done", "loss 2", "2"], "second": ["running", "loss 5", "1"]}
        write_metrics(run, 2, {"train/loss": 4, "train/step_s": 2.0})
        assert list_runs(client)["second"] == ["running", "loss 4", "2"]
        rows = show(client, "run", name="second").rows()
        assert (rows["step"], rows["time left"]) == (["2 of 100"], ["3:16"])
        (panel,) = client.get("/views/curves?run=second").json()
        assert panel["curves"][0]["line"]["values"] == [5, 4]
    assert list_runs(client)["second"][0] == "interrupted"
    (run / "failure.txt").write_text(NASTY)
    assert list_runs(client)["second"][0] == "failed"
    assert NASTY in show(client, "run", name="second").text


def test_a_finished_run_shows_its_progress_and_suggests_a_chat(client: TestClient, folder: Path) -> None:
    run = write_exported_run(folder / "run")
    (run / "metrics.jsonl").unlink(missing_ok=True)
    for step, loss in enumerate([3.5, 2.5, 1.5]):
        write_metrics(run, step, {"eval/loss": loss})
    page = show(client, "run", name="run")
    assert page.rows()["validation loss, steps 0 and 2"] == ["3.5 → 1.5"]
    assert [button["data-post"] for button in page.find("button") if button.get("class")] == [
        "commands/chat/start?run=run"
    ]


def test_a_finished_run_says_where_its_model_is_and_how_to_serve_it(client: TestClient, folder: Path) -> None:
    run = write_exported_run(folder / "my run")
    text = show(client, "run", name="my run").text
    assert f"{run}/export" in text
    assert f"raylm serve '{run}'" in text
    write_run(folder / "no-export", [1])
    append_event(run, PhaseStart(Phase.TRAINING))
    for name in ("my run", "no-export"):
        assert "raylm serve" not in show(client, "run", name=name).text


def test_the_list_averages_the_loss_up_to_the_exported_step(client: TestClient, folder: Path) -> None:
    run = write_run(folder / "run", [9, 8, 7, 4, 5, 0])
    (run / "export").mkdir()
    (run / "export" / RECORD_FILE).write_text(json.dumps(asdict(ExportRecord(step=4))))
    write_end(run, str(run / "export"))
    append_event(run, Message(info="from a later command"))
    assert list_runs(client)["run"] == ["done", "loss 5.5", "6"]
    append_event(run, PhaseStart(Phase.TRAINING))  # resumed
    with lock_file(run / MARKER):
        assert list_runs(client)["run"][1] == "loss 3"


@pytest.mark.parametrize(("exported_step", "result"), [(2, "loss 8"), (3, "validation loss 1")])
def test_the_list_does_not_give_an_export_the_untrained_loss(
    client: TestClient, folder: Path, exported_step: int, result: str
) -> None:
    run = write_run(folder / "run", [])
    write_metrics(run, 0, {"eval/loss": 9})
    write_metrics(run, 2, {"train/loss": 8})
    write_metrics(run, 3, {"eval/loss": 1})
    (run / "export").mkdir()
    (run / "export" / RECORD_FILE).write_text(json.dumps(asdict(ExportRecord(step=exported_step))))
    write_end(run, str(run / "export"))
    assert list_runs(client)["run"][1] == result


@pytest.mark.parametrize("last_phase", ["done", "stopped", "training"])
def test_the_page_leads_with_the_exported_steps_loss(client: TestClient, folder: Path, last_phase: str) -> None:
    """The export comes after the run's last event, as it does for a sweep's best trial or a killed run."""
    run = write_run(folder / "run", [], last_phase=last_phase)
    for step, loss in enumerate([3.2, 1.1, 3.6]):
        write_metrics(run, step, {"eval/loss": loss})
    (run / "export").mkdir()
    ExportRecord(step=1, last_step=1).write(run / "export")
    assert show(client, "run", name="run").rows()["validation loss, steps 0 and 1"] == ["3.2 → 1.1"]
    assert list_runs(client)["run"][1] == "validation loss 1.1"
    newer_checkpoint = run / "checkpoints" / format_checkpoint_name(2)
    newer_checkpoint.mkdir(parents=True)
    (newer_checkpoint / META_FILE).write_text(json.dumps(asdict(CheckpointMeta(2))))
    assert show(client, "run", name="run").rows()["validation loss, steps 0 and 2"] == ["3.2 → 3.6"]


def test_step_0_is_never_the_result_of_a_stopped_run(client: TestClient, folder: Path) -> None:
    run = write_run(folder / "run", [], last_phase="stopped")
    write_metrics(run, 0, {"eval/loss": 9})
    for step in range(1, 5):
        write_metrics(run, step, {"train/loss": 9 - step})
    assert list_runs(client)["run"][1] == "loss 5.5"
    assert "loss 5.5" in show(client, "compare", run="run").text
    rows = show(client, "run", name="run").rows()
    assert {label: value for label, value in rows.items() if "loss" in label} == {
        "validation loss before training": ["9"],
        "training loss, mean of steps 3 to 4": ["5.5"],
    }


def test_a_later_message_does_not_hide_a_model_in_a_bucket(client: TestClient, folder: Path) -> None:
    run = write_run(folder / "run", [3])
    write_end(run, "s3://data/run/export")
    append_event(run, Message(info="from a later command"))
    assert "s3://data/run/export" in show(client, "run", name="run").text


def test_a_damaged_export_does_not_break_the_list(client: TestClient, folder: Path) -> None:
    run = write_run(folder / "run", [3])
    (run / "export").mkdir()
    (run / "export" / RECORD_FILE).write_text(json.dumps(asdict(ExportRecord()) | {"step": "x"}))
    write_end(run, str(run / "export"))
    assert list_runs(client)["run"][1] == "loss 3"


@pytest.mark.parametrize(("file", "name"), [("train-0-d638964d8e775208", "in-memory data"), ("train-0", "train-0")])
def test_the_list_names_the_data(client: TestClient, folder: Path, file: str, name: str) -> None:
    write_run(folder / "run", [1], {"data.train": f"/datasets/{file}"})
    assert name in show(client, "runs").tables[0][1]


def test_a_refused_start_does_not_change_the_state_of_a_run(client: TestClient, folder: Path) -> None:
    run = RunDir(write_run(folder / "run", [1]))
    run.start.mkdir()
    append_event(run.start, PhaseStart(Phase.TOKENIZING))
    with lock_file(run.path / MARKER):
        assert show(client, "run", name="run").text.split()[:3] == ["run", "running", "tokenizing"]
    assert show(client, "run", name="run").text.split()[:2] == ["run", "done"]


def test_a_run_from_the_command_line_shows_its_events_as_a_log(client: TestClient, folder: Path) -> None:
    append_event(write_run(folder / "run", [1]), Message(warning=NASTY))
    assert f"warning: {NASTY}" in show(client, "run", name="run").text


def test_a_damaged_run_is_listed_with_its_problem(client: TestClient, folder: Path) -> None:
    write_run(folder / "good", [1])
    (write_run(folder / "bad", [1]) / "config.yaml").write_text("model: m\n")
    (folder / "other").mkdir()
    (folder / "other/report.json").write_text('{"of": "another program"}')
    assert list(list_runs(client)) == ["good"]
    text = show(client, "runs").text
    assert "bad: contains no readable config.yaml" in text
    assert "other" not in text


def test_a_comparison_has_the_settings_that_differ(client: TestClient, folder: Path) -> None:
    write_run(folder / "a&b", [2], {"training.method": "lora", "optimizer.learning_rate": 1e-3})
    write_run(folder / "c #1", [1], {"training.method": "lora", "optimizer.learning_rate": 1e-4, "lora.rank": 8})
    page = show(client, "compare", run=["a&b", "c #1"])
    assert page.tables[0] == [
        ["run", "a&b", "c #1"],
        ["optimizer.learning_rate", "0.001", "0.0001"],
        ["lora.rank", "16", "8"],
    ]
    (panel,) = client.get(f"/{page.find('raylm-curves')[0]['data-src']}").json()
    assert [curve["run"] for curve in panel["curves"]] == ["a&b", "c #1"]
    assert "Compare at most 10" in client.get("/views/compare", params={"run": ["a&b"] * 11}).text


def test_lora_settings_are_only_compared_between_lora_runs(client: TestClient, folder: Path) -> None:
    write_run(folder / "full", [1], {"training.method": "full", "optimizer.learning_rate": 2e-5, "data.shuffle": False})
    write_run(folder / "lora", [1], {"training.method": "lora"})
    write_run(folder / "dora", [1], {"training.method": "lora", "lora.use_dora": True})
    settings = list(show(client, "compare", run=["full", "lora", "dora"]).rows())[1:]
    assert settings == ["training.method", "optimizer.learning_rate", "lora.rank", "lora.use_dora", "data.shuffle"]


def test_a_missing_validation_set_is_the_one_that_is_not_set(client: TestClient, folder: Path) -> None:
    write_run(folder / "with", [1], {"data.eval": "/held.jsonl"})
    write_run(folder / "without", [1])
    rows = show(client, "compare", run=["with", "without"]).rows()
    assert rows["data.eval.0.path"] == ["/held.jsonl", "not set"]
    assert "data.eval" not in rows


def test_a_sweep_shows_its_trials_while_it_runs(client: TestClient, folder: Path) -> None:
    sweep = folder / "sweeps/rates"
    trials = [write_run(sweep / f"trials/000{number}", [1], last_phase="training") for number in range(2)]
    (sweep / "sweep.yaml").write_text("metric: eval/accuracy\nmode: max\n")
    write_trial(sweep, Trial(0, {"lora.rank": 8}, "stopped", NASTY, [TrialReport(4, 0.5)]))
    write_trial(sweep, Trial(1, {"lora.rank": 16}, reports=[TrialReport(4, 0.75)]))
    with lock_file(sweep / ".raylm-sweep"), lock_file(trials[1] / MARKER):
        ranking, listed_trials = show(client, "sweep", name="sweeps/rates").tables
        assert ranking[1:] == [["16", "0.7500", "", "1 (unfinished)"], ["8", "0.5000", "-0.2500", "0 (stopped)"]]
        assert listed_trials == [
            ["trial", "state", "eval/accuracy", "at step", "lora.rank", ""],
            ["trial 1", "running", "0.75", "4", "16", ""],
            ["trial 0", "stopped", "0.5", "4", "8", NASTY],
        ]
        listed = show(client, "runs").rows()
    assert listed["sweeps/rates"] == ["running 1 running, 1 stopped", "eval/accuracy 0.75", ""]
    assert "" not in listed  # the trials are not among the runs


def test_a_sweep_only_has_a_winner_and_advice_once_it_has_ended(client: TestClient, folder: Path) -> None:
    sweep = folder / "rates"
    trials = write_sweep(sweep, [2.0, 1.0])
    with lock_file(sweep / ".raylm-sweep"):
        text = show(client, "sweep", name="rates").text
        assert "trial 1 leads" in text
        assert "Try higher" not in text
        assert "raylm serve" not in text
    ranking = build_ranking(trials, "eval/loss", "min", {})
    report = Page(write_sweep_report(SweepDir(sweep), trials, ranking, "min").read_text())
    assert {link["href"] for link in report.find("a")} == {"trials/0001/report.html"}
    for page in (report, show(client, "sweep", name="rates")):
        for text in ("winner trial 1", f"{sweep}/best.yaml", f"raylm serve {sweep}", "Try higher"):
            assert text in page.text
    assert [button["data-post"] for button in show(client, "chat").find("button")] == [
        "commands/chat/start?run=rates%2Ftrials%2F0001"
    ]
    (sweep / "trials/0000/trial.json").write_text("damaged")
    assert "of the sweep" not in show(client, "run", name="rates/trials/0001").text


def test_an_evaluation_only_links_to_a_run_in_the_folder(client: TestClient, folder: Path) -> None:
    run = write_run(folder.parent / "elsewhere", [1])
    report = write_evaluation(run, folder / "evals")
    assert show(client, "evaluation", name=report.relative_to(folder).as_posix()).find("a") == []
    (link,) = Page((report / "report.html").read_text()).find("a")
    assert (report / str(link["href"])).samefile(run / "report.html")


def test_an_evaluation_shows_verdicts_and_completions(client: TestClient, folder: Path) -> None:
    folders = {name: folder / "evals" / name for name in ("base", "tuned")}
    for (name, path), nats in zip(folders.items(), (2.0, 1.0), strict=True):
        line = {"question": NASTY, "nats": nats, "tokens": 1, "bytes": 4, "expected": "yes", "answer": f"{name} says"}
        path.mkdir(parents=True)
        (path / "tickets.jsonl").write_text("".join(json.dumps({"id": row, **line}) + "\n" for row in range(30)))
    result = raylm.compare(*folders.values())
    report = Path(result.report).parent.relative_to(folder).as_posix()
    assert "tickets loss 1 better" in show(client, "runs").rows()[report][0]
    page = show(client, "evaluation", name=report)
    assert page.tables[0][1][0].startswith("better (p")
    assert f"{NASTY} expected yes tuned loss 1 tuned says base loss 2 base says" in " ".join(page.text.split())
    assert page.text.strip() in Page(Path(result.report).read_text()).text
    example = DuplicateExample("a.csv: line 2", NASTY, "a.csv: line 9", "my order")
    store_duplicates(folders["tuned"], "tickets", NearDuplicates(30, [0, 1], [example]))
    result = raylm.compare(*folders.values())
    report = Path(result.report).parent.relative_to(folder).as_posix()
    assert "tickets without near duplicates loss 1 better" in show(client, "runs").rows()[report][0]
    page = show(client, "evaluation", name=report)
    assert page.tables[0][3][1:4] == ["tickets without near duplicates", "loss", "28"]
    assert "tickets: 2 of 30 rows nearly repeat a training row of tuned" in page.text
    assert f"evaluation row{NASTY} training rowmy order training row: a.csv: line 9" in " ".join(page.text.split())


@pytest.mark.parametrize("view", ["run", "details", "outliers", "step", "curves", "compare", "sweep", "evaluation"])
def test_nothing_outside_of_the_folder_is_read(client: TestClient, folder: Path, view: str) -> None:
    outside = write_run(folder.parent / "runs-private", [0.4711])
    (outside / ".raylm-sweep").touch()
    (outside / "report.json").touch()
    (folder / "link").symlink_to(outside)
    for file in ("metrics.jsonl", "raylm-evaluation.json", "data.json"):
        linked = write_run(folder / file, [1]) / file
        linked.unlink(missing_ok=True)
        linked.symlink_to(outside / "metrics.jsonl")
    names = ["../runs-private", str(outside), "link", "metrics.jsonl", "raylm-evaluation.json", "data.json"]
    write_run(folder / ".raylm-ui/files/upload", [1])
    for name in [*names, ".raylm-ui/files/upload", "a\0b", "x" * 5000, "missing"]:
        response = client.get(f"/views/{view}", params={"name": name, "run": name, "step": 1})
        assert response.status_code == 404, name
    assert "4711" not in client.get("/views/runs").text


def test_details_are_loaded_again_when_the_state_changes(client: TestClient, folder: Path) -> None:
    run = write_run(folder / "run", [1], last_phase="training")
    append_event(run, Message(warning=NASTY))
    (before,) = show(client, "run", name="run").find("raylm-later")
    assert NASTY in show(client, "run", name="run").text.partition("Log")[0]
    assert "What was run" in client.get(f"/{before['data-src']}").text
    append_event(run, PhaseStart(Phase.DONE))
    assert show(client, "run", name="run").find("raylm-later") != [before]
