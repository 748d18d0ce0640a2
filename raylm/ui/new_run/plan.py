"""Runs `raylm plan` for the web UI.

It runs in a subprocess, because measuring the device would leave a CUDA context and its memory in the server.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import TypeAdapter

from raylm.errors import ConfigError, last_line

if TYPE_CHECKING:
    from raylm.training.planning.plan import Plan

_TIMEOUT_S = 300
_DOES_NOT_FIT = 3
"""Exit code of a plan that needs too much memory."""


def compute_plan(yaml: str, gpu_memory_gib: float | None) -> "Plan":
    """Returns the plan of a configuration. Raises ConfigError with the message of the command.

    gpu_memory_gib: plans for GPUs of this size. Default: for the devices of this machine.
    """
    from raylm.training.planning.plan import Plan

    command = [sys.executable, "-m", "raylm.cli", "plan", "--json", "run.yaml"]
    if gpu_memory_gib:
        command += ["cluster.use_gpu=true", f"--memory-gib={gpu_memory_gib}"]
    with tempfile.TemporaryDirectory(prefix="raylm-plan-") as folder:
        (Path(folder) / "run.yaml").write_text(yaml, encoding="utf-8")
        try:
            process = subprocess.run(command, capture_output=True, text=True, cwd=folder, timeout=_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise ConfigError("raylm plan", f"timed out after {_TIMEOUT_S} s.", "Try again.") from None
    if process.returncode not in (0, _DOES_NOT_FIT):
        raise ConfigError("raylm plan", last_line(process.stderr).removeprefix("error: "))
    return TypeAdapter(Plan).validate_json(process.stdout)
