"""The routes below /views that show runs, comparisons, the rows of a step, sweeps and evaluations."""

import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from fastapi import APIRouter, Query
from fastapi.responses import HTMLResponse, Response
from pydantic_core import to_json

from raylm.config.ui import UiConfig
from raylm.errors import ColumnsError, ConfigError, DataError, LongRowsError, RaylmError
from raylm.evaluation.display.page import TEMPLATE, read_evaluation_report
from raylm.models.files.folder import derive_model_name
from raylm.reports.curves import build_panels
from raylm.reports.explain import explain_run
from raylm.reports.overview import RunState, read_overview
from raylm.reports.pages.render import render
from raylm.reports.run_evaluation import read_run_evaluation
from raylm.reports.run_report import NUM_OUTLIERS, render_run_details
from raylm.runs.events import Phase, describe_phase, read_events
from raylm.runs.run_dir import MARKER, RunDir
from raylm.tuning.sweep_dir import SWEEP_FILE
from raylm.ui.commands.manager import CommandManager
from raylm.ui.fine_tuning.checks import IMPORT_LOCK
from raylm.ui.fine_tuning.job_state import FineTuneJob
from raylm.ui.fine_tuning.jobs import find_job_of_run, list_jobs
from raylm.ui.fine_tuning.state_folder import has_no_link
from raylm.ui.fine_tuning.uploads import UploadStore
from raylm.ui.folder import NotFoundError, locate
from raylm.ui.process import read_error
from raylm.ui.views.catalog import REPLACED, Catalog, read_version
from raylm.ui.views.comparison import compare_results
from raylm.ui.views.sweeps import find_origin, link_trials, name_trials, read_sweep
from raylm.utils.formatting import format_command, format_date, quote_argument

MAX_COMPARED_RUNS = 10
"""As many as the charts have colors."""
MAX_SHOWN_ROWS = 100
_ROW_ERRORS = {kind.__name__ for kind in (DataError, ColumnsError, LongRowsError)}

RunNames = Annotated[list[str], Query(alias="run")]
_MAX_LINES = 200


def create_router(config: UiConfig, commands: CommandManager) -> APIRouter:
    """Returns the routes. They are not coroutines, so FastAPI runs them in threads."""
    router = APIRouter(prefix="/views", default_response_class=HTMLResponse, include_in_schema=False)
    catalog = Catalog(Path(config.folder))

    @router.get("/runs")
    def list_runs() -> str:
        runs = []
        sweeps = []
        evaluations = []
        winners = {}
        problems = []
        for kind, name in catalog.walk():
            try:
                if kind == "run" and (run := catalog.summarize_run(name)):
                    runs.append((name, run))
                elif kind == "evaluation" and (evaluation := catalog.summarize_evaluation(name)):
                    evaluations.append(evaluation)
                elif kind == "sweep" and (catalog.folder / name / SWEEP_FILE).is_file():
                    sweep = read_sweep(catalog, name)
                    sweeps.append(sweep)
                    if sweep.winner and sweep.winner.trial.run_dir:
                        winner = catalog.name(sweep.winner.trial.run_dir)
                        winners[name] = winner
                        if run := catalog.summarize_run(winner):
                            runs.append((winner, run))
            except (RaylmError, OSError) as error:
                problems.append(str(error))
        evaluations.sort(key=lambda evaluation: evaluation.time or 0, reverse=True)
        jobs = {job.record.run_name: job for job in list_jobs(config) if job.has_run}
        dates = {name: format_date(job.record.created_at) for name, job in jobs.items()}
        dates |= {name: run.date for name, run in runs}
        return render(
            "ui/views/runs.html.jinja",
            config=config,
            commands=commands,
            runs=dict(runs),
            jobs=jobs,
            dates=dates,
            name_job_state=name_job_state,
            sweeps=sweeps,
            winners=winners,
            evaluations=evaluations,
            problems=problems,
            max_compared=MAX_COMPARED_RUNS,
            derive_model_name=derive_model_name,
        )

    @router.get("/run")
    def show_run(name: str) -> str:
        job = find_job_of_run(config, name)
        if job and not job.has_run:
            job = None
        has_files = job is None or (job.run.path / MARKER).is_file()
        path = catalog.locate("run", name) if has_files else locate(catalog.folder, name)
        overview = read_overview(RunDir(path), catalog.read_series(name) if has_files else {})
        if job:
            overview = replace(overview, state=_combine_states(job, overview.state))
        return render(
            "ui/views/run.html.jinja",
            name=name,
            commands=commands,
            actions=commands.list_actions(path),
            title=path.name if name == "." else name,
            quoted_path=quote_argument(path),
            overview=overview,
            log=_read_run_log(path, job),
            job=job,
            read_only=config.read_only,
            has_files=has_files,
            evaluation_version=read_version(RunDir(path).evaluation),
            report_urls=catalog.link("evaluation", path, overview.evaluation.reports if overview.evaluation else ()),
            origin=find_origin(catalog, path),
            summary=catalog.summarize_run(name) if has_files else None,
        )

    @router.get("/details")
    def show_details(name: str) -> str:
        run = RunDir(catalog.locate("run", name))
        evaluation = read_run_evaluation(run)
        report_urls = catalog.link("evaluation", run.path, evaluation.reports if evaluation else ())
        return render_run_details(run, report_urls, linked_name=name)

    @router.get("/outliers")
    def show_outliers(name: str) -> str:
        with IMPORT_LOCK:
            rows = explain_run(catalog.locate("run", name), count=NUM_OUTLIERS)
        return render("reports/outliers.html.jinja", outlier_rows=rows, linked_name=name)

    @router.get("/curves")
    def send_curves(names: RunNames, first: int | None = None, last: int | None = None) -> Response:
        panels = build_panels({name: catalog.read_series(name) for name in _limit(names)}, first=first, last=last)
        return Response(to_json(panels), media_type="application/json")

    @router.get("/step")
    def show_step(name: str, step: int) -> str:
        with IMPORT_LOCK:
            rows = explain_run(catalog.locate("run", name), step=step, count=MAX_SHOWN_ROWS + 1)
        return render("ui/views/step.html.jinja", rows=rows[:MAX_SHOWN_ROWS], has_more=len(rows) > MAX_SHOWN_ROWS)

    @router.get("/compare")
    def compare(names: RunNames) -> str:
        return render("ui/views/compare.html.jinja", comparison=compare_results(catalog, _limit(names)))

    @router.get("/sweep")
    def show_sweep(name: str) -> str:
        sweep = read_sweep(catalog, name)
        runs = name_trials(catalog, sweep)
        return render(
            "ui/views/sweep.html.jinja",
            sweep=sweep,
            runs=runs,
            urls=link_trials(catalog, sweep),
            charted=[runs[trial.number] for trial in sweep.charted],
            can_start=commands.can_start,
            max_compared=MAX_COMPARED_RUNS,
        )

    @router.get("/evaluation")
    def show_evaluation(name: str) -> str:
        path = catalog.locate("evaluation", name)
        report = read_evaluation_report(path)
        changes = catalog.list_changes(path, report)
        links = [link for model, link in report.runs.items() if changes.get(model) != REPLACED]
        return render(TEMPLATE, report=report, run_urls=catalog.link("run", path, links), changes=changes)

    return router


def name_job_state(job: FineTuneJob) -> str:
    """Returns a job's state in the web UI's terms, where `pause` is called Stop."""
    return {"succeeded": "done", "paused": "stopped"}.get(job.state, job.state)


def _limit(names: list[str]) -> list[str]:
    if len(names) > MAX_COMPARED_RUNS:
        raise ConfigError("run", f"{len(names)} runs are selected.", f"Compare at most {MAX_COMPARED_RUNS}.")
    return names


def _combine_states(job: FineTuneJob, run: RunState) -> RunState:
    """Returns the state of a job with the phase of its run."""
    name = name_job_state(job)
    if name == "running":
        return RunState(name, run.phase if run.name in ("running", "done") else Phase.STARTING)
    if name == "failed":
        if explanation := _explain_refused_rows(job):
            return RunState(name, run.phase, explanation)
        command = format_command(["raylm", "train", str(job.folder.yaml), "resume=auto"])
        advice = f"To continue, click Resume. To change a setting, use Clone run, or add it to this command: {command}"
        return RunState(name, run.phase, f"{job.error}\n{advice}" if job.has_run else job.error)
    return run if run.name == name else RunState(name, name)


def _explain_refused_rows(job: FineTuneJob) -> str:
    """Returns why a job's rows failed their checks, which resuming wouldn't change. Empty after any other failure."""
    folder = job.run.path.parent
    result = job.folder.locate_result(job.history.attempt)
    if job.continued_at or not has_no_link(result, folder):
        return ""
    error = read_error("raylm train", None, result, "")
    if error.kind not in _ROW_ERRORS:
        return ""
    message = str(replace(error, remedy=""))  # it's for the command line
    store = UploadStore(folder)
    for file_id in job.record.request.file_ids:
        with suppress(NotFoundError):
            message = store.replace_path(message, store.find(file_id))
    return f"{message}\nClick Clone run, then follow the form's advice or upload a corrected file."


def _read_run_log(run_dir: Path, job: FineTuneJob | None) -> str:
    """Returns the end of a job's output. Other runs wrote their output to a terminal, so they show their events."""
    if job and not job.continued_at and has_no_link(job.folder.locate_log(job.history.attempt), job.run.path.parent):
        return "\n".join(job.read_log_lines(_MAX_LINES))
    lines = []
    for event in read_events(run_dir)[-_MAX_LINES:]:
        clock = time.strftime("%H:%M:%S", time.localtime(event["time"]))
        message = f"warning: {event['warning']}" if "warning" in event else event.get("info", describe_phase(event))
        lines.append(f"{clock} {message}")
    return "\n".join(lines)
