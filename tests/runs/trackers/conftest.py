"""Fixtures for tests of trackers."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raylm.runs.trackers import uploader


@pytest.fixture
def own_trackers(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Trackers without the settings of the user, and with short time limits."""
    for name in [name for name in os.environ if name.startswith(("WANDB_", "MLFLOW_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    # The trackers set these variables by default. Setting them here removes them with the test.
    for name in ("WANDB_ERROR_REPORTING", "MLFLOW_HTTP_REQUEST_MAX_RETRIES"):
        monkeypatch.setenv(name, "0")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_TIMEOUT", "2")
    monkeypatch.setattr(uploader, "POLL_S", 0.02)
    monkeypatch.setattr(uploader, "CLOSING_S", 300.0)  # waits as long as a loaded machine needs
    yield
    if wandb := sys.modules.get("wandb"):
        wandb.teardown()  # it keeps its settings, the API key and a process
