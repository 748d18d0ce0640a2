"""The API of `raylm ui` with the `openai` client, in this process."""

import json
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from openai import OpenAI
from openai.types.fine_tuning import FineTuningJob
from starlette.testclient import TestClient

from raylm.config.ui import UiConfig
from raylm.storage.locks import is_locked, lock_file
from raylm.ui.app import create_app
from raylm.ui.fine_tuning.job_folder import RECORD_FILE, JobFolder, JobRecord
from raylm.ui.fine_tuning.jobs import cancel_job, find_job, list_jobs
from raylm.ui.fine_tuning.request import JobRequest
from tests.support.waiting import wait_until


def make_chats(count: int) -> list[dict[str, Any]]:
    return [
        {"messages": [{"role": "user", "content": f"What follows {n}?"}, {"role": "assistant", "content": f"{n + 1}"}]}
        for n in range(count)
    ]


def make_pairs(count: int) -> list[dict[str, Any]]:
    """Returns rows in OpenAI's format for DPO."""
    return [
        {
            "input": {"messages": chat["messages"][:1], "tools": [], "parallel_tool_calls": True},
            "preferred_output": chat["messages"][1:],
            "non_preferred_output": [{"role": "assistant", "content": "no"}],
        }
        for chat in make_chats(count)
    ]


@dataclass(frozen=True)
class Api:
    """A server. Its client validates each response against the types of the `openai` package."""

    config: UiConfig
    http: TestClient
    client: OpenAI

    @property
    def folder(self) -> Path:
        return Path(self.config.folder)

    def upload(self, rows: Sequence[object] | str, name: str = "rows.jsonl") -> str:
        text = rows if isinstance(rows, str) else "".join(json.dumps(row) + "\n" for row in rows)
        return self.client.files.create(file=(name, text.encode()), purpose="fine-tune").id

    def create(self, file_id: str, **fields: Any) -> FineTuningJob:
        return self.client.fine_tuning.jobs.create(
            model=self.config.models[0], training_file=file_id, extra_body=fields
        )

    def wait_for(self, job_id: str, *states: str) -> FineTuningJob:
        """Waits until a job has one of the states, and fails if it ends in another one."""
        ends = ("paused", "succeeded", "failed", "cancelled")
        wait_until(lambda: find_job(self.config, job_id).state in (*states, *ends), f"the job is {states}")
        job = find_job(self.config, job_id)
        assert job.state in states, (job.error, job.read_log_lines())
        return self.client.fine_tuning.jobs.retrieve(job_id)


def connect(config: UiConfig) -> Api:
    """Returns a new server, as after a restart."""
    http = TestClient(create_app(config))
    url = "http://testserver/v1"
    return Api(config, http, OpenAI(base_url=url, api_key="-", http_client=http, _strict_response_validation=True))


@contextmanager
def open_api(folder: Path, *models: Path, **settings: Any) -> Iterator[Api]:
    """Yields a server, and stops its jobs at the end."""
    config = UiConfig(folder=str(folder), models=tuple(map(str, models)), **settings)
    try:
        yield connect(config)
    finally:
        jobs = list_jobs(config)
        for job in jobs:
            if not job.end:
                cancel_job(config, job.record.id)
        wait_until(lambda: not any(is_locked(job.folder.lock) for job in jobs), "all jobs have ended")


@contextmanager
def occupy_machine(api: Api) -> Iterator[None]:
    """Within the block, an earlier job seems to run, so that new jobs stay queued. They are cancelled at the end."""
    job = JobFolder(api.folder / ".raylm-ui/jobs/ftjob-0000000000000000")
    request = JobRequest(model="earlier", training_file="none")
    record = JobRecord(id=job.path.name, created_at=time.time(), run_name="earlier", request=request)
    with lock_file(job.lock):
        job.append("queued")
        job.yaml.write_text("{training: {method: lora}, optimizer: {learning_rate: 1}}")
        (job.path / RECORD_FILE).write_text(record.model_dump_json())
        try:
            yield
        finally:
            for queued in list_jobs(api.config):
                if not queued.end:
                    cancel_job(api.config, queued.record.id)
