"""Keeps an engine that's killed from leaving its segments and semaphores in /dev/shm.

Python's resource tracker removes them once all of the engine's processes have ended. But it's an ordinary child, so it
would die with them: Ray kills an actor's children, and a local engine is killed with its process group.
"""

import os
import subprocess
import sys
from contextlib import suppress
from multiprocessing import resource_tracker
from pathlib import Path

import psutil

_TRACKER = """
import os, sys
from multiprocessing.resource_tracker import main

if os.fork() == 0:
    main(int(sys.argv[1]))
"""


def detach_resource_tracker() -> None:
    """Starts this process's tracker as an orphan in its own session, unless it already has a tracker."""
    tracker = resource_tracker._resource_tracker  # `multiprocessing.spawn` gives children their tracker the same way
    if tracker._fd is not None:  # type: ignore[attr-defined]
        return
    reader, writer = os.pipe()
    subprocess.run(
        [sys.executable, "-I", "-S", "-c", _TRACKER, str(reader)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        pass_fds=[reader],
        start_new_session=True,
        check=True,
    )
    os.close(reader)
    tracker._fd = writer  # type: ignore[attr-defined]


def unlink_cpu_segments() -> None:
    """Removes the names of the segments through which a started engine's CPU workers exchange tensors.

    vLLM creates them in C++, so the tracker doesn't know them. All workers have mapped them by now, and the memory is
    freed when the last one ends.
    """
    segments = set(map(str, Path("/dev/shm").glob("*-cpushm_*")))
    if not segments:
        return
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            for path in segments.intersection(mapping.path for mapping in child.memory_maps()):
                Path(path).unlink(missing_ok=True)
