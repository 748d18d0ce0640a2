"""The state of a run that a job has started. The job knows more than the run directory, which is empty at first."""

from raylm.runs.reports.overview import RunState
from raylm.ui.fine_tuning.advice import adapt_for_page
from raylm.ui.fine_tuning.jobs import FineTuneJob


def name_job_state(job: FineTuneJob) -> str:
    """Returns a job's state in the web UI's terms, where `pause` is called Stop."""
    return {"succeeded": "done", "paused": "stopped"}.get(job.state, job.state)


def combine_states(job: FineTuneJob, run: RunState) -> RunState:
    """Returns the state of a job with the phase of its run."""
    name = name_job_state(job)
    if name == "running":
        return RunState(name, run.phase if run.name in ("running", "done") else "starting")
    if name == "failed":
        return RunState(name, run.phase, adapt_for_page(job.error))
    return RunState(name, name)
