"""The page and the API read a job's state and warnings from its run, and that state decides if an upload may go."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import openai
import pytest
from playwright.sync_api import expect

import raylm
from raylm.runs.control import STOP_FILE
from raylm.runs.events import Message, Phase, PhaseStart, append_event
from raylm.runs.run_dir import MARKER, RunDir
from raylm.storage.locks import lock_file
from raylm.ui.fine_tuning.job_folder import JobFolder
from tests.reports.pages.parsing import Page
from tests.support.history import write_metrics
from tests.support.ports import free_port
from tests.ui.api import Api, open_api
from tests.ui.browser import open_page
from tests.ui.folders import write_attempt, write_job, write_run

WARNING = "The run has only <b>7</b> steps."


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Api]:
    with open_api(tmp_path) as api:
        yield api


@pytest.fixture
def file_id(api: Api) -> str:
    return api.upload("{}\n")


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return tmp_path / "mine"


@pytest.fixture
def job(run: Path, file_id: str) -> JobFolder:
    """A job that was stopped after one step."""
    job = write_job(run.parent, training_file=file_id)
    job.append("running")
    write_attempt(write_run(run, [1], last_phase="starting"), file_id)
    append_event(run, PhaseStart(Phase.STOPPED))
    job.append("paused")
    return job


def read_states(api: Api) -> tuple[str, str]:
    """Returns the state in the API and on the run's page, once it has checked that the list agrees."""
    (job,) = api.client.fine_tuning.jobs.list()
    shown = Page(api.http.get("/views/run?name=mine").text).text.split()[1]
    assert Page(api.http.get("/views/runs").text).tables[0][1][2] == shown
    return job.state, shown


def read_messages(api: Api, job: JobFolder) -> list[str]:
    return [event.message for event in api.client.fine_tuning.jobs.list_events(job.path.name)]


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_job_follows_its_run_on_the_command_line(
    api: Api, job: JobFolder, run: Path, file_id: str, is_cancelled: bool
) -> None:
    jobs = api.client.fine_tuning.jobs
    assert read_states(api) == ("paused", "stopped")
    if is_cancelled:
        jobs.cancel(job.path.name)
        assert read_states(api) == ("cancelled", "cancelled")
    with lock_file(run / MARKER):
        write_attempt(run, file_id)
        assert read_states(api) == ("running", "running")
        jobs.pause(job.path.name)
        assert read_states(api) == ("stopping", "stopping")
        assert (run / STOP_FILE).exists()
    assert read_states(api) == ("failed", "failed")  # it was killed
    RunDir(run).failure.write_text("the loss is nan")
    assert jobs.retrieve(job.path.name).error.message.startswith("the loss is nan\n")
    write_attempt(run, file_id)
    append_event(run, PhaseStart(Phase.DONE))
    assert read_states(api) == ("succeeded", "done")
    assert jobs.retrieve(job.path.name).fine_tuned_model == "mine"
    assert "Job succeeded." in read_messages(api, job)[:2]
    assert "Clone run" in api.http.get("/views/run?name=mine").text
    for phase in ("queued", "running", "paused"):  # a resume that had nothing to do
        job.append(phase)
    assert read_states(api) == ("succeeded", "done")


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_job_without_its_run_has_no_model(
    api: Api, job: JobFolder, run: Path, file_id: str, is_replaced: bool
) -> None:
    append_event(run, PhaseStart(Phase.DONE))
    run.rename(run.with_name("renamed"))
    if is_replaced:
        write_attempt(write_run(run, [1]), "other.csv")
        assert "Clone run" not in api.http.get("/views/run?name=mine").text
    gone = api.client.fine_tuning.jobs.retrieve(job.path.name)
    assert (gone.status, gone.error.code, gone.fine_tuned_model) == ("failed", "run_not_found", None)
    with pytest.raises(openai.BadRequestError, match="deleted, renamed or replaced"):
        api.client.fine_tuning.jobs.resume(job.path.name)
    assert api.client.files.delete(file_id).runs == ["renamed"]


@pytest.mark.parametrize("phases", [[], ["queued"], ["queued", "running"], ["queued", "failed"]])
def test_an_upload_stays_while_a_job_needs_it(api: Api, job: JobFolder, file_id: str, phases: list[str]) -> None:
    for phase in phases:
        job.append(phase)
    with lock_file(job.lock):
        with pytest.raises(openai.ConflictError, match=job.path.name):
            api.client.files.delete(file_id)
        assert api.client.files.content(file_id).text == "{}\n"
        api.client.fine_tuning.jobs.cancel(job.path.name)
    assert api.client.files.delete(file_id).runs == ["mine"]
    assert not list(api.folder.rglob(f"{file_id}*"))


def test_a_job_that_is_cancelled_in_the_queue(api: Api, job: JobFolder, run: Path, file_id: str) -> None:
    shutil.rmtree(run)
    run.mkdir()
    job.append("queued")
    with lock_file(job.lock):
        assert read_states(api) == ("queued", "queued")
        assert "Waiting for earlier runs" not in api.http.get("/views/run?name=mine").text
        api.client.fine_tuning.jobs.cancel(job.path.name)
        job.append("paused")
    assert read_messages(api, job)[0] == "Job cancelled."
    assert api.client.files.delete(file_id).runs == []
    write_run(api.folder / "newer", [1])
    _, newer, cancelled = Page(api.http.get("/views/runs").text).tables[0]
    assert (newer[1], cancelled[1], cancelled[-1][:2]) == ("newer", "mine", "19")


def test_a_failed_run_shows_the_command_that_continues_it(api: Api, job: JobFolder) -> None:
    job.append("queued")
    job.append("failed", error="It broke. Try precision=fp32.")
    text = Page(api.http.get("/views/run?name=mine").text).text
    assert "Try precision=fp32." in text
    assert f"raylm train {job.yaml} resume=auto" in text


@pytest.mark.slow
def test_a_stopped_runs_upload_can_be_deleted_in_a_browser(api: Api, job: JobFolder, file_id: str) -> None:
    with raylm.serve_ui(api.folder, {"port": free_port()}) as ui, open_page() as page:
        page.route("**/plotly.min.js", lambda route: route.abort())
        page.route("**/preview", lambda route: route.abort())
        page.goto(ui.login_url)
        page.get_by_role("link", name="mine").click()
        page.get_by_role("button", name="Cancel run").click()  # without a listener, the question is answered with no
        page.on("dialog", lambda dialog: dialog.accept())
        page.get_by_role("link", name="Clone run").click()
        page.get_by_role("button", name="Delete").click()
        page.get_by_text("Cancel or finish each job first").wait_for()

        page.get_by_role("link", name="mine").click()
        page.get_by_role("button", name="Cancel run").click()
        page.locator("#headline .badge", has_text="cancelled").wait_for()
        page.get_by_role("link", name="Clone run").click()
        page.get_by_role("button", name="Delete").click()
        page.get_by_text("these runs keep its rows: mine.").wait_for()
    assert not list(api.folder.rglob(f"{file_id}*"))


@pytest.mark.slow
def test_an_open_page_follows_its_run(api: Api, job: JobFolder, run: Path, file_id: str) -> None:
    with raylm.serve_ui(api.folder, {"port": free_port()}) as ui, open_page() as page:
        page.goto(ui.login_url)
        page.get_by_role("link", name="mine").click()
        page.get_by_role("button", name="Resume").wait_for()
        with lock_file(run / MARKER):
            write_attempt(run, file_id)
            page.get_by_role("button", name="Stop").focus()
            append_event(run, Message(warning=WARNING))
            write_metrics(run, 10, {"train/loss": 0.5, "train/tokens": 4321})
            page.get_by_text("10 of 100").wait_for()
            page.get_by_text("4,321").wait_for(state="attached")  # the details were loaded again
            expect(page.get_by_text(WARNING, exact=True)).to_be_in_viewport()
            expect(page.get_by_role("button", name="Stop")).to_be_focused()
            append_event(run, PhaseStart(Phase.DONE))
        page.locator("#headline .badge", has_text="done").wait_for()
        expect(page.get_by_role("link", name="Clone run")).to_be_visible()
    events = api.client.fine_tuning.jobs.list_events(job.path.name)
    assert [event.message for event in events if event.level == "warn"] == [WARNING]
