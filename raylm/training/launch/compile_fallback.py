"""Restarts a run uncompiled if it fails after `training.compile=auto` chose to compile it.

A rank can't recover alone. By the time that its backward pass fails to compile, it has reduced some gradients while
the other ranks wait for the rest, and a bad kernel can ruin its CUDA context. PyTorch's `suppress_errors` covers
neither. So all ranks start again from the newest checkpoint, as they do after losing a worker.

Errors rarely show that compiled code caused them, so any failure that it could explain counts. An unrelated one costs a
restart before it occurs again.
"""

from collections.abc import Callable
from dataclasses import replace

from raylm.errors import HostMemoryError, RaylmError, StepError
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.runs.events import Message, Phase, PhaseStart, Send
from raylm.storage.urls import redact_secrets
from raylm.trainer.job import WorkerJob, WorkerResult
from raylm.training.launch.failures import describe_failure, is_crash, is_from_compiler


class CompileFallback:
    """Wraps `train`, and remembers a failure, so that a later restart for lack of memory doesn't compile again."""

    def __init__(self, train: Callable[[WorkerJob], WorkerResult], send: Send) -> None:
        self._train = train
        self._send = send
        self._has_failed = False

    def __call__(self, job: WorkerJob) -> WorkerResult:
        """Trains a compiled job, and continues it uncompiled if it fails."""
        if not self._has_failed:
            try:
                return self._train(job)
            except Exception as error:
                if not _may_be_from_compiling(error):
                    raise
                self._has_failed = True
                job.run_dir.failure.unlink(missing_ok=True)
                self._send(PhaseStart(Phase.RESTARTING_WORKERS))
                self._send(Message(warning=f"Restarting with compile=false: {_summarize(error)}"))
        newest = find_newest_checkpoint(job.run_dir.checkpoints)
        config = job.config.replace({"training.compile": False})
        return self._train(replace(job, config=config, start_from=newest or job.start_from))


def _may_be_from_compiling(error: Exception) -> bool:
    """Host memory counts, since each rank starts its own pool of compiler processes."""
    return isinstance(error, StepError | HostMemoryError) or is_from_compiler(error) or is_crash(error)


def _summarize(error: Exception) -> str:
    """Leaves out an error's advice, which is for a run that has ended."""
    if isinstance(error, RaylmError):
        return f"{error.where}: {error.problem}"
    paragraph = describe_failure(error).partition("\n\n")[0]
    return redact_secrets(" ".join(paragraph.splitlines()[:2]))
