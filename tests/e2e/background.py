"""Runs commands that keep serving, such as `raylm ui` and `raylm serve`."""

import json
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def run_command(*arguments: str, environment: Mapping[str, str] | None = None) -> Iterator[dict[str, str]]:
    """Yields what a command of raylm prints as soon as it serves, and stops it afterward."""
    command = [sys.executable, "-m", "raylm.cli", *arguments, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            assert process.stdout
            yield json.loads(process.stdout.readline())
        finally:
            process.terminate()
