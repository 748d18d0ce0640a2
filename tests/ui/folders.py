"""Run directories with chosen metrics, written by raylm's own writers."""

import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.config.yaml_files import read_yaml
from raylm.runs.attempts import Attempt, DatasetRecord, append_attempt
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.run_dir import CONFIG_FILE, MARKER
from raylm.ui.fine_tuning.job_folder import RECORD_FILE, JobFolder, JobRecord
from raylm.ui.fine_tuning.request import JobRequest
from tests.support.history import write_metrics


def write_run(
    path: Path, losses: Iterable[float], settings: Mapping[str, object] = {}, *, last_phase: str = "done"
) -> Path:
    """Writes a run of 100 planned steps that has logged these losses."""
    path.mkdir(parents=True)
    (path / MARKER).touch()
    config = load_config(
        TrainConfig, {"training.method": "full", "model.path": "org/base", "data.train": "rows.jsonl", **settings}
    )
    (path / CONFIG_FILE).write_text(dump_yaml(config))
    append_event(path, PhaseStart(Phase.TRAINING, step=0, num_steps=100))
    (path / METRICS_FILE).touch()
    for step, loss in enumerate(losses, 1):
        write_metrics(path, step, {"train/loss": loss, "train/step_s": 2.0})
    append_event(path, PhaseStart(last_phase))
    return path


def write_attempt(run: Path, data: str) -> None:
    """Records that a run starts training on a file now."""
    datasets = [DatasetRecord(data, 1, "")]
    append_attempt(run, Attempt(0, 0, 100, read_yaml(run / CONFIG_FILE), {}, datasets=datasets, time=time.time()))
    append_event(run, PhaseStart(Phase.TRAINING, step=0, num_steps=100))


def write_job(folder: Path, **fields: object) -> JobFolder:
    """Writes a queued job for the run `mine`, without starting it. fields: of its request."""
    job = JobFolder(folder / ".raylm-ui/jobs/ftjob-0000000000000000")
    job.path.mkdir(parents=True)
    request = JobRequest.model_validate({"model": "org/base", "training_file": "none", **fields})
    record = JobRecord(id=job.path.name, created_at=0, run_name="mine", request=request)
    (job.path / RECORD_FILE).write_text(record.model_dump_json())
    job.append("queued")
    return job
