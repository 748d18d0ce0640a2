from pathlib import Path
from typing import Any

import pytest

from tests.support.conversations import PAIRS, WriteDataset
from tests.support.settings import PLAIN_FULL


@pytest.fixture
def sweep(tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path) -> dict[str, Any]:
    """A grid of two learning rates on a tiny model. Trials take four steps, and report after every second one."""
    return {
        "base": {
            **PLAIN_FULL,
            "model.path": str(tiny_model_dir),
            "data.train": str(write_dataset(PAIRS[6:])),
            "data.eval": str(write_dataset(PAIRS[:6], "e.json")),
            "data.max_seq_len": 64,
            "training.global_batch_size": 4,
            "training.max_steps": 4,
            "training.eval_interval_steps": 2,
            "schedule.name": "constant",
        },
        "output": str(tmp_path / "sweep"),
        "space": {"optimizer.learning_rate": {"choice": [3e-2, 1e-5]}},
        "search": "grid",
        "max_concurrent_trials": 1,
    }


@pytest.fixture(params=["min", "max"])
def mode(request: pytest.FixtureRequest) -> str:
    return str(request.param)
