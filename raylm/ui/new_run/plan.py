"""Runs `raylm plan` for the web UI.

It runs in a subprocess, because measuring the device would leave a CUDA context and its memory in the server.
"""

import logging
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import TYPE_CHECKING

from pydantic import TypeAdapter

from raylm.errors import RaylmError
from raylm.ui.process import read_error, read_output, read_tail, start_command

if TYPE_CHECKING:
    from raylm.training.planning.plan import Plan

logger = logging.getLogger(__name__)

_TIMEOUT_S = 300
_DOES_NOT_FIT = 3
"""Exit code of a plan that needs too much memory."""


def compute_plan(yaml: str, gpu_memory_gib: float | None) -> "Plan":
    """Returns the plan of a configuration.

    Args:
        gpu_memory_gib: Plans for GPUs of this size. Default: for the devices of this machine.

    Raises:
        RaylmError: The command fails.
    """
    from raylm.training.planning.plan import Plan

    command = ["raylm.cli", "plan", "--json", "run.yaml"]
    if gpu_memory_gib:
        command += ["cluster.use_gpu=true", f"--memory-gib={gpu_memory_gib}"]
    with TemporaryDirectory(prefix="raylm-plan-") as folder, TemporaryFile() as stdout, TemporaryFile() as log:
        (Path(folder) / "run.yaml").write_text(yaml, encoding="utf-8")
        with start_command(command, stdout=stdout, log=log, cwd=Path(folder)) as process:
            try:
                exit_code = process.wait(_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                raise RaylmError("raylm plan", f"timed out after {_TIMEOUT_S} s.", "Try again.") from None
        if exit_code not in (0, _DOES_NOT_FIT):
            error = read_error("raylm plan", exit_code, stdout, read_tail(log))
            logger.warning("raylm plan failed:\n%s", read_tail(log))
            raise RaylmError(error.where or "raylm plan", error.problem, error.remedy)
        return TypeAdapter(Plan).validate_python(read_output(stdout))
