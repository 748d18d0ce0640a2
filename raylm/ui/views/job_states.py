"""The state of a run that a job has started. The job knows more than the run directory, which is empty at first."""

from raylm.runs.metrics import Phase
from raylm.runs.reports.overview import RunState
from raylm.ui.fine_tuning.fields import add_form_labels
from raylm.ui.fine_tuning.jobs import FineTuneJob


def name_job_state(job: FineTuneJob) -> str:
    """Returns a job's state in the web UI's terms, where `pause` is called Stop."""
    return {"succeeded": "done", "paused": "stopped"}.get(job.state, job.state)


def combine_states(job: FineTuneJob, run: RunState) -> RunState:
    """Returns the state of a job with the phase of its run."""
    name = name_job_state(job)
    if name == "running":
        return RunState(name, run.phase if run.name in ("running", "done") else Phase.STARTING)
    if name == "failed":
        return RunState(name, run.phase, add_form_labels(job.error))
    return RunState(name, name)
