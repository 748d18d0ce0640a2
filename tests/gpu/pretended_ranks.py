"""Processes for tests on the pretended GPU (pretended.py)."""

import multiprocessing
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.ranks import Ranks

NEEDS_CPU_BUILD = pytest.mark.skipif(
    torch.version.cuda is not None, reason="a GPU can't be pretended in PyTorch's CUDA build; run `make test-gpu`"
)
ROOT = Path(__file__).parents[2]
PROGRAM = """
import sys
from multiprocessing.connection import Connection
import tests.gpu.pretended  # before everything that asks PyTorch for a GPU
from tests.support.ranks import _serve

_serve(Connection(int(sys.argv[1])))
"""


class PretendedRanks(Ranks):
    """Processes of their own, because a pretended GPU changes PyTorch for good."""

    def _start(self) -> None:
        ours, theirs = multiprocessing.Pipe()
        command = [sys.executable, "-c", PROGRAM, str(theirs.fileno())]
        process: Any = subprocess.Popen(command, cwd=ROOT, pass_fds=[theirs.fileno()])
        process.join = process.wait
        theirs.close()
        self._pipes.append(ours)
        self._processes.append(process)
