"""Writes a run's history without starting a run."""

import json
import time
from collections.abc import Mapping
from pathlib import Path

from raylm.runs.events import AttemptEnd, Event, Phase, append_event
from raylm.runs.metrics import METRICS_FILE, append_line
from raylm.runs.run_dir import RunDir
from raylm.trainer.channel import Channel
from raylm.training.supervisor import RunSupervisor


def connect(run: RunDir, rank: int = 0) -> Channel:
    """Returns a rank's channel to a supervisor in this process. Ranks without Ray have one each, on the same folder."""
    run.ranks.mkdir(parents=True, exist_ok=True)
    return Channel(RunSupervisor(run), rank)


def discard(event: Event) -> None:
    """A `send` for tests that don't read the events."""


def write_metrics(run_dir: Path, step: int, metrics: Mapping[str, float]) -> None:
    """Appends the line that `Run.log` would send."""
    append_line(run_dir / METRICS_FILE, json.dumps({"step": step, "time": time.time(), **metrics}))


def write_end(run_dir: Path, model: str) -> None:
    """Appends the last event of a run that exported a model."""
    append_event(run_dir, AttemptEnd(Phase.DONE, steps=0, num_attempts=1, model=model))
