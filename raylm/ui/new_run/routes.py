"""The view `new`, and the parts that its scripts load into it. Only `start` writes to the runs folder."""

import asyncio
import logging
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import TYPE_CHECKING, Annotated, get_args

from fastapi import APIRouter, Query, Request
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import HTMLResponse, JSONResponse
from pydantic import JsonValue, TypeAdapter

from raylm.cluster.discovery import ADDRESS_VARIABLE, LOCAL
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.ui import UiConfig
from raylm.errors import ConfigError, DataError, RaylmError, RunDirError
from raylm.evaluation.comparison.statistics import MIN_ROWS
from raylm.optim.registry import OPTIMIZERS
from raylm.reports.pages.render import render
from raylm.ui.fine_tuning.fields import LABELS
from raylm.ui.fine_tuning.job_state import FineTuneJob
from raylm.ui.fine_tuning.jobs import choose_run_dir, create_job, find_job
from raylm.ui.fine_tuning.recipes import (
    DEFAULT_RECIPE,
    LORA_RECIPES,
    RECIPES,
    STRATEGIES,
    get_default_recipe,
    list_models,
)
from raylm.ui.fine_tuning.request import ENCODINGS, ColumnKey, FileLayout, JobRequest
from raylm.ui.fine_tuning.settings import CheckedJob, build_settings, check_job, format_yaml
from raylm.ui.fine_tuning.uploads import SUFFIXES, UploadStore
from raylm.ui.folder import RequestError
from raylm.ui.new_run.advice import LONG_ROWS, NOTES, advise_to_fit
from raylm.ui.new_run.questions import inspect_upload
from raylm.ui.process import read_error, read_output, read_tail, start_command
from raylm.utils.formatting import format_gib, split_sentences

if TYPE_CHECKING:
    from raylm.training.planning.plan import Plan

_MAX_PREVIEW_TOKENS = 4096
_Gib = Annotated[float | None, Query(ge=1, le=4096)]
_DEFAULT_EVAL_RATIO = 0.1
logger = logging.getLogger(__name__)

_TIMEOUT_S = 300
_POLL_S = 0.1
_DOES_NOT_FIT = 3
"""Exit code of a plan that needs too much memory."""


def create_router(config: UiConfig) -> APIRouter:
    """Returns the routes below `/views/new`."""
    router = APIRouter(prefix="/views/new", include_in_schema=False, default_response_class=HTMLResponse)
    store = UploadStore(Path(config.folder))
    planning = asyncio.Lock()  # plans that run together would measure a slower device

    @router.get("")
    def show_form(clone: str | None = None) -> str:
        job = find_job(config, clone) if clone else None
        layouts = job.record.request.layouts if job else []
        return render(
            "ui/new_run/form.html.jinja",
            config=config,
            suffixes=SUFFIXES,
            models={model: get_default_recipe(model) for model in list_models(config)},
            recipes=RECIPES,
            optimizers=OPTIMIZERS,
            strategies=STRATEGIES,
            default_recipe=DEFAULT_RECIPE,
            lora_recipes=LORA_RECIPES,
            labels=LABELS,
            original=job.record.run_name if job else None,
            auto_values=_read_auto_values(job) if job else {},
            layouts=[layout.model_dump(include=set(FileLayout.model_fields)) for layout in layouts],
            values=_read_form_values(job) if job else {"eval_ratio": _DEFAULT_EVAL_RATIO},
        )

    @router.get("/uploads")
    def list_uploads() -> str:
        return render("ui/new_run/uploads.html.jinja", uploads=store.read_all())

    @router.get("/rows")
    def show_first_rows(file: str, connection: Request) -> str:
        upload = store.find(file)
        try:
            view = inspect_upload(store.locate(upload), connection.query_params)
        except RaylmError as error:
            error.where = store.replace_path(error.where, upload)
            raise
        view = replace(view, problem=store.replace_path(view.problem, upload))
        return render(
            "ui/new_run/rows.html.jinja", view=view, keys=get_args(ColumnKey), encodings=ENCODINGS, labels=LABELS
        )

    @router.post("/preview")
    def show_preview(request: JobRequest) -> str:
        from raylm.data.inspection.preview import join_spans

        checked, must_skip = _check_or_skip(config, request)
        rows = []
        for row in checked.rows.preview:
            tokens = row.tokens[:_MAX_PREVIEW_TOKENS]
            spans = join_spans([text for _, text, _ in tokens], [is_trained for _, _, is_trained in tokens])
            rows.append((row, spans))
        run_dir = choose_run_dir(config, request)
        yaml = format_yaml(checked.settings, run_dir)
        return render(
            "ui/new_run/preview.html.jinja",
            checked=checked,
            must_skip=must_skip,
            rows=rows,
            yaml=yaml,
            name=run_dir.name,
            wanted_name=request.suffix,
            min_verdict_rows=MIN_ROWS,
            wordings=NOTES,
            long_rows_advice=LONG_ROWS,
            split_sentences=split_sentences,
        )

    @router.post("/plan")
    async def show_plan(request: JobRequest, connection: Request, gpu_memory_gib: _Gib = None) -> str:
        async with planning:
            if await connection.is_disconnected():  # the form has changed again
                return ""
            checked = await run_in_threadpool(check_job, config, request)
            run_dir = await run_in_threadpool(choose_run_dir, config, request)
            yaml = format_yaml(checked.settings, run_dir)
            plan = await _compute_plan(yaml, config.cluster_address, gpu_memory_gib, connection)
        if plan is None:
            return ""
        return render("ui/new_run/plan.html.jinja", plan=plan, gib=format_gib, advise_to_fit=advise_to_fit)

    @router.post("/start", response_class=JSONResponse)
    def start_run(request: JobRequest) -> dict[str, str]:
        """Unlike the API, doesn't wait for the rows to be checked, because the user may leave the page."""
        return {"run": create_job(config, request, build_settings(config, request)).record.run_name}

    return router


def _check_or_skip(config: UiConfig, request: JobRequest) -> tuple[CheckedJob, bool]:
    """Returns the checked job, and whether it only passes with `skip_bad_rows`, which the request lacks."""
    try:
        return check_job(config, request), False
    except DataError:
        if request.skip_bad_rows:
            raise
    return check_job(config, request.model_copy(update={"skip_bad_rows": True})), True


def _read_form_values(job: FineTuneJob) -> dict[str, JsonValue]:
    """Returns a job's values by control name. Anything left on `auto` is omitted, so it adapts to the new run."""
    request = job.record.request
    values = request.model_dump(exclude_none=True) | request.options.model_dump(exclude_none=True)
    values["method"] = request.method.type if request.method else "supervised"
    values["recipe"] = request.recipe or get_default_recipe(request.model)
    if request.validation_file:  # the form only sends the split once the file is deselected
        values["eval_ratio"] = _DEFAULT_EVAL_RATIO
    if request.options.learning_rate_multiplier:  # only the API has it
        values["learning_rate"] = load_config(TrainConfig, job.folder.yaml).optimizer.learning_rate
    return values


def _read_auto_values(job: FineTuneJob) -> dict[str, float]:
    """Returns what a job's run chose for the values that depend on each other, by control name."""
    chosen = {}
    with suppress(ConfigError, RunDirError):  # it may not have started
        settings = job.run.read_settings()
        chosen = {
            "n_epochs": settings.training.num_epochs,
            "batch_size": settings.training.global_batch_size,
            "learning_rate": settings.optimizer.learning_rate,
        }
    given = _read_form_values(job)
    return {name: value for name, value in chosen.items() if name not in given and isinstance(value, int | float)}


async def _compute_plan(
    yaml: str, cluster_address: str | None, gpu_memory_gib: float | None, connection: Request
) -> "Plan | None":
    """Runs `raylm plan` in a subprocess, because measuring the device would leave a CUDA context in the server.

    Args:
        gpu_memory_gib: Plans for GPUs of this size. Default: for the workers' devices.

    Returns:
        None if the client disconnects. The command is then stopped, so it doesn't delay the next plan or the run.

    Raises:
        RaylmError: The command fails.
    """
    from raylm.training.planning.plan import Plan

    command = ["raylm.cli", "plan", "--json", "run.yaml"]
    if gpu_memory_gib:
        command += ["cluster.use_gpu=true", f"--memory-gib={gpu_memory_gib}"]
    variables = {ADDRESS_VARIABLE: cluster_address or LOCAL}
    with TemporaryDirectory(prefix="raylm-plan-") as folder, TemporaryFile() as stdout, TemporaryFile() as log:
        (Path(folder) / "run.yaml").write_text(yaml, encoding="utf-8")
        with start_command(command, stdout=stdout, log=log, cwd=Path(folder), variables=variables) as process:
            deadline = time.monotonic() + _TIMEOUT_S
            try:
                while (exit_code := process.poll()) is None:
                    if await connection.is_disconnected():
                        return None
                    if time.monotonic() > deadline:
                        raise RequestError("raylm plan", f"timed out after {_TIMEOUT_S} s.", "Try again.")
                    await asyncio.sleep(_POLL_S)
            finally:
                process.kill()
                await run_in_threadpool(process.wait)
        if exit_code not in (0, _DOES_NOT_FIT):
            error = read_error("raylm plan", exit_code, stdout, read_tail(log))
            logger.warning("raylm plan failed:\n%s", read_tail(log))
            raise RaylmError(error.where or "raylm plan", error.problem, error.remedy)
        return TypeAdapter(Plan).validate_python(read_output(stdout))
