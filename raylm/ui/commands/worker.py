"""The process that chats with, exports or evaluates a run: `python -m raylm.ui.commands.worker SPEC`."""

import asyncio
import json
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from raylm.cluster.discovery import ADDRESS_VARIABLE, LOCAL
from raylm.cluster.local_ray import count_usable_gpus
from raylm.config.evaluation import EvaluateConfig
from raylm.console.error_reports import BUG, report_error
from raylm.console.log_setup import set_up_command_logging
from raylm.errors import ClusterError
from raylm.runs.run_dir import MARKER
from raylm.serving.processes import clean_up_processes, kill_group_at_exit
from raylm.storage.locks import is_locked, lock_file
from raylm.storage.urls import redact_secrets
from raylm.ui.commands.spec import CommandName, CommandReport, CommandSpec
from raylm.ui.fine_tuning.job_folder import list_job_folders
from raylm.ui.fine_tuning.state_folder import EVALUATIONS_FOLDER, GPU_LOCK, STATE_FOLDER, check_no_link
from raylm.utils.silence import log_when_silent

logger = logging.getLogger(__name__)

_GRACE_S = 30
"""Time to stop cleanly before the process is killed."""


def main() -> None:
    """Runs the command until it finishes or stdin closes."""
    reporter = _Reporter()
    kill_group_at_exit()
    threading.Thread(target=_stop_when_stdin_closes, daemon=True).start()
    set_up_command_logging(reporter)
    spec = CommandSpec.model_validate_json(sys.argv[1])
    if spec.cluster_address is None:
        os.environ[ADDRESS_VARIABLE] = LOCAL  # the web UI has already chosen this machine
    try:
        with clean_up_processes(), ExitStack() as stack:
            if spec.name != "export" and spec.cluster_address is None and count_usable_gpus():
                stack.enter_context(claim_gpus(spec.folder))
            commands: dict[CommandName, Callable[[CommandSpec], None]] = {
                "chat": partial(_chat, announce=reporter.send),
                "export": _export,
                "evaluate": _evaluate,
            }
            commands[spec.name](spec)
    except Exception as error:
        report = report_error(error)
        logger.error("%s", report, exc_info=report.kind == BUG)
        reporter.send(CommandReport(error=report))
        sys.exit(2)


@contextmanager
def claim_gpus(folder: Path) -> Iterator[None]:
    """Keeps new training jobs queued during the block.

    Without a cluster, each process starts its own Ray, and they would all choose the same GPU.

    Raises:
        ClusterError: This machine's GPUs are taken.
    """
    check_no_link(folder / STATE_FOLDER, folder)
    if is_locked(folder / GPU_LOCK):
        raise ClusterError("GPU", "is in use by a chat or an evaluation.", "Unload or stop it, then try again.")
    with lock_file(folder / GPU_LOCK):  # before looking for jobs, so that none can start in between
        jobs = list_job_folders(folder / STATE_FOLDER / "jobs")
        runs = [job.read_record().run_name for job in jobs if is_locked(job.lock)]
        runs += [marker.parent.name for marker in folder.rglob(MARKER) if is_locked(marker)]
        if runs:
            raise ClusterError("GPU", f"is in use by the run {runs[0]}.", "Wait for it or stop it, then try again.")
        yield


def _stop_when_stdin_closes() -> None:
    os.read(sys.stdin.fileno(), 1)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(_GRACE_S)
    os.kill(os.getpid(), signal.SIGKILL)


class _Reporter(logging.Handler):
    """Takes over stdout for reports, and reports each new phase or informational message as the progress."""

    def __init__(self) -> None:
        super().__init__()
        self._stdout = os.dup(sys.stdout.fileno())
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())

    def send(self, report: CommandReport) -> None:
        os.write(self._stdout, f"{json.dumps(report.model_dump(exclude_defaults=True))}\n".encode())

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.INFO:
            with suppress(OSError):  # the disk may be full
                self.send(CommandReport(progress=redact_secrets(getattr(record, "label", record.getMessage()))))


def _chat(spec: CommandSpec, announce: Callable[[CommandReport], None]) -> None:
    from raylm.ui.commands.chat import run_chat

    asyncio.run(run_chat(spec, announce))


def _export(spec: CommandSpec) -> None:
    from raylm.training.exports import export_run

    export_run(spec.run, address=spec.cluster_address)


def _evaluate(spec: CommandSpec) -> None:
    from raylm.evaluation.run import run_evaluation

    config = EvaluateConfig(
        model=str(spec.run.path),
        against="auto" if spec.base else None,
        output=str(spec.folder / EVALUATIONS_FOLDER),
        cluster_address=spec.cluster_address,
        use_gpu=spec.use_gpu,
    )
    with log_when_silent():
        run_evaluation(config)


if __name__ == "__main__":
    main()
