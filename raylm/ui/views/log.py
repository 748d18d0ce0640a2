"""The log on a run's page."""

import time
from pathlib import Path

from raylm.runs.metrics import describe_phase, read_events
from raylm.ui.fine_tuning.jobs import FineTuneJob
from raylm.ui.fine_tuning.state_folder import has_no_link

_MAX_LINES = 200


def read_run_log(run_dir: Path, job: FineTuneJob | None) -> str:
    """Returns the end of a job's output. Other runs wrote their output to a terminal, so they show their events."""
    if job and has_no_link(job.folder.locate_log(job.history.attempt), job.run.path.parent):
        return "\n".join(job.read_log_lines(_MAX_LINES))
    lines = []
    for event in read_events(run_dir)[-_MAX_LINES:]:
        clock = time.strftime("%H:%M:%S", time.localtime(event["time"]))
        message = f"warning: {event['warning']}" if "warning" in event else event.get("info", describe_phase(event))
        lines.append(f"{clock} {message}")
    return "\n".join(lines)
