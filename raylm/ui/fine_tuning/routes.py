"""The routes `/v1/files` and `/v1/fine_tuning/jobs`. Their work blocks, so it runs in threads."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Literal

from fastapi import APIRouter, Form, HTTPException, Query, Request, UploadFile
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import FileResponse
from openai.types import FileObject
from openai.types.fine_tuning import FineTuningJobEvent
from openai.types.fine_tuning.jobs import FineTuningJobCheckpoint
from pydantic import BaseModel, ConfigDict

from raylm.config.ui import UiConfig
from raylm.serving.middleware.admission import CLIENT_CLOSED_REQUEST
from raylm.ui.fine_tuning import jobs
from raylm.ui.fine_tuning.objects import (
    DeletedFile,
    JobObject,
    ObjectList,
    describe_job,
    describe_upload,
    list_job_checkpoints,
    list_job_events,
    paginate,
)
from raylm.ui.fine_tuning.request import JobRequest
from raylm.ui.fine_tuning.settings import check_job
from raylm.ui.fine_tuning.uploads import UploadStore

_Limit = Annotated[int, Query(ge=1, le=10_000)]


class _UploadForm(BaseModel):
    model_config = ConfigDict(extra="forbid")

    file: UploadFile
    purpose: Literal["fine-tune"]


def create_router(config: UiConfig, *, on_resume: Callable[[str], None]) -> APIRouter:
    """Returns the router for files and jobs. It calls `on_resume` with a run's name whenever that run is resumed."""
    router = APIRouter()
    router.include_router(_create_files_router(config), prefix="/v1/files")
    router.include_router(_create_jobs_router(config, on_resume), prefix="/v1/fine_tuning/jobs")
    return router


def _create_files_router(config: UiConfig) -> APIRouter:
    router = APIRouter()
    store = UploadStore(Path(config.folder))

    @router.post("")
    def create_file(form: Annotated[_UploadForm, Form(media_type="multipart/form-data")]) -> FileObject:
        return describe_upload(store.add(form.file.filename or "upload", form.file.file, max_mib=config.max_upload_mib))

    @router.get("")
    def list_files(
        after: str | None = None,
        limit: _Limit = 10_000,
        order: Literal["asc", "desc"] = "desc",
        purpose: str = "fine-tune",
    ) -> ObjectList[FileObject]:
        files = [file for file in map(describe_upload, store.read_all()) if file.purpose == purpose]
        return paginate(files if order == "desc" else files[::-1], after, limit)

    @router.get("/{file_id}")
    def retrieve_file(file_id: str) -> FileObject:
        return describe_upload(store.find(file_id))

    @router.get("/{file_id}/content")
    def download_file(file_id: str) -> FileResponse:
        upload = store.find(file_id)
        return FileResponse(store.locate(upload), media_type="application/octet-stream", filename=upload.stored_name)

    @router.delete("/{file_id}")
    def delete_file(file_id: str) -> DeletedFile:
        return DeletedFile(id=file_id, deleted=True, object="file", runs=jobs.delete_upload(config, file_id))

    return router


def _create_jobs_router(config: UiConfig, on_resume: Callable[[str], None]) -> APIRouter:
    router = APIRouter()

    @router.post("")
    async def create_job(request: JobRequest, connection: Request) -> JobObject:
        checked = await run_in_threadpool(check_job, config, request)
        if await connection.is_disconnected():  # after a timeout, the `openai` client sends the request again
            raise HTTPException(CLIENT_CLOSED_REQUEST, "The client has disconnected, so no job was created.")
        return await run_in_threadpool(lambda: describe_job(jobs.create_job(config, request, checked.settings)))

    @router.get("")
    def list_jobs(request: Request, after: str | None = None, limit: _Limit = 20) -> ObjectList[JobObject]:
        wanted = {
            name.removeprefix("metadata[").removesuffix("]"): value
            for name, value in request.query_params.items()
            if name.startswith("metadata[")
        }
        matches = [
            job for job in jobs.list_jobs(config) if wanted.items() <= (job.record.request.metadata or {}).items()
        ]
        return paginate([describe_job(job) for job in matches], after, limit)

    @router.get("/{job_id}")
    def retrieve_job(job_id: str) -> JobObject:
        return describe_job(jobs.find_job(config, job_id))

    @router.get("/{job_id}/events")
    def list_events(job_id: str, after: str | None = None, limit: _Limit = 20) -> ObjectList[FineTuningJobEvent]:
        return paginate(list_job_events(jobs.find_job(config, job_id)), after, limit)

    @router.get("/{job_id}/checkpoints")
    def list_checkpoints(
        job_id: str, after: str | None = None, limit: _Limit = 10
    ) -> ObjectList[FineTuningJobCheckpoint]:
        return paginate(list_job_checkpoints(jobs.find_job(config, job_id)), after, limit)

    @router.post("/{job_id}/pause")
    def pause_job(job_id: str) -> JobObject:
        return describe_job(jobs.pause_job(config, job_id))

    @router.post("/{job_id}/resume")
    def resume_job(job_id: str) -> JobObject:
        job = jobs.resume_job(config, job_id)
        on_resume(job.record.run_name)
        return describe_job(job)

    @router.post("/{job_id}/cancel")
    def cancel_job(job_id: str) -> JobObject:
        return describe_job(jobs.cancel_job(config, job_id))

    return router
