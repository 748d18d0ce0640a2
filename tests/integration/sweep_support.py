"""Helpers for tests of sweeps: a sweep of a tiny model as a file, and its driver as a process."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from tests.support.settings import PLAIN_FULL

ROOT = Path(__file__).parents[2]
_SWEEP = ("-m", "raylm.cli", "sweep")


def write_sweep(folder: Path, model: Path, data: Path, evaluation: Path, **settings: Any) -> Path:
    """Writes the YAML file of a sweep over the learning rate. Trials have 12 steps, and report every three steps."""
    tree: dict[str, Any] = {
        "base": {
            **PLAIN_FULL,
            "model": {"path": str(model)},
            "data": {"train": str(data), "eval": str(evaluation), "max_seq_len": 64},
            "training": {
                "global_batch_size": 4,
                "micro_batch_tokens": 64,
                "num_epochs": 9,
                "max_steps": 12,
                "eval_interval_steps": 3,
                "precision": "fp32",
            },
            "schedule": {"name": "constant"},
        },
        "output": str(folder / "sweep"),
        "space": {"optimizer.learning_rate": {"loguniform": [1e-5, 3e-2]}},
        "max_concurrent_trials": 2,
        "export_best": False,
    }
    path = folder / "sweep.yaml"
    path.write_text(yaml.safe_dump({**tree, **settings}))
    return path


def sweep_process(*arguments: str, **options: Any) -> "subprocess.Popen[str]":
    """Starts `raylm sweep` in a separate process."""
    defaults: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "cwd": ROOT}
    return subprocess.Popen([sys.executable, *_SWEEP, *arguments], **(defaults | options))
