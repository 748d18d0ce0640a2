"""Several minutes of mixed load: no request fails, and the memory of all processes stays constant."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).with_name("soak.py")
MINUTES = 4
ALLOWED_MIB = 25
"""For a kind of process in the half of the time that is compared; Python's own memory moves by a few."""


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_memory_stays_flat_under_load() -> None:
    done = subprocess.run(
        [sys.executable, str(SCRIPT), "--minutes", str(MINUTES)], capture_output=True, text=True, timeout=1100
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    requests = result["requests"]
    growth = result["growth_mib"]
    assert requests["failed"] == 0, requests
    assert min(requests[kind] for kind in ("answered", "streamed", "dropped", "refused")) > 20, requests
    assert {"replica", "engine"} <= growth.keys()
    assert max(growth.values()) < ALLOWED_MIB, growth
