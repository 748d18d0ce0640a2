"""Writes the metrics of runs without training, for tests of trackers."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.runs.run_dir import RunDir, begin_run, open_run_dir
from raylm.training.supervisor import RunSupervisor
from tests.support.history import write_metrics
from tests.support.waiting import wait_until

SECRET = "0123456789abcdef0123planted-secret-4567abc"


def make_run(run_dir: Path, *overrides: str) -> TrainConfig:
    base = {
        "training.method": "full",
        "model": {"path": "some/model"},
        "data": {"train": "d.json"},
        "run": {"output": str(run_dir)},
    }
    config = load_config(TrainConfig, base, overrides)
    with open_run_dir(config) as run:
        begin_run(config, run)
        return config


def take_steps(run_dir: Path, start: int, end: int, *, evaluate_at: int = 0) -> None:
    RunSupervisor(RunDir(run_dir)).begin_group(start, attempt=0)
    for step in range(start + 1, end + 1):
        write_metrics(run_dir, step, {"train/loss": 1 / step, "train/tokens": 100 * step})
        if step == evaluate_at:
            write_metrics(run_dir, step, {"eval/loss": 2 / step})


def recorded(run_dir: Path, tracker: str) -> dict[str, Any]:
    return dict(json.loads((run_dir / "tracking" / f"{tracker}.json").read_text()))


def wait_for(condition: Callable[[], Any]) -> None:
    """Waits for a condition that raises an error as long as a file, a key or a server does not exist."""

    def is_true() -> bool:
        with suppress(OSError, KeyError):
            return bool(condition())
        return False

    wait_until(is_true, "the tracker has the expected state", interval_s=0.02)
