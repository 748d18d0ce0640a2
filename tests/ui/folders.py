"""Run directories with chosen metrics, written by raylm's own writers."""

from collections.abc import Iterable, Mapping
from pathlib import Path

from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.runs.metrics import EventsWriter, MetricsWriter
from raylm.runs.run_dir import CONFIG_FILE, MARKER
from raylm.ui.fine_tuning.job_folder import RECORD_FILE, JobFolder, JobRecord
from raylm.ui.fine_tuning.request import JobRequest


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
    events = EventsWriter(path)
    events.write("training", step=0, num_steps=100)
    metrics = MetricsWriter(path, start_step=0)
    for step, loss in enumerate(losses, 1):
        metrics.write(step, {"train/loss": loss, "train/step_s": 2.0})
    metrics.close()
    events.write(last_phase)
    return path


def write_job(folder: Path, **fields: object) -> JobFolder:
    """Writes a queued job for the run `mine`, without starting it. fields: of its request."""
    job = JobFolder(folder / ".raylm-ui/jobs/ftjob-0000000000000000")
    job.path.mkdir(parents=True)
    request = JobRequest.model_validate({"model": "org/base", "training_file": "none", **fields})
    record = JobRecord(id=job.path.name, created_at=0, run_name="mine", request=request)
    (job.path / RECORD_FILE).write_text(record.model_dump_json())
    job.append("queued")
    return job
