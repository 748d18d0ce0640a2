"""The default learning rate depends on the batch size, which isn't known until the data has been read."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.runs.attempts import read_attempts
from raylm.tuning.run import outline_sweep
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path) -> dict[str, Any]:
    paths = {"model": str(tiny_model_dir), "data": str(write_dataset(PAIRS)), "output": str(tmp_path / "run")}
    return paths | {"max_steps": 1, "precision": "fp32", "report_to": [], "export.enabled": False}


def read_last_settings(folder: Path) -> Any:
    return read_attempts(folder)[-1].settings


def test_a_small_batch_lowers_the_rate_everywhere(settings: dict[str, Any], tmp_path: Path) -> None:
    train(settings)
    rate = read_last_settings(tmp_path / "run")["optimizer"]["learning_rate"]
    assert 8e-4 < rate < 1e-3, "its weights are nearly five times the usual size"
    assert "learning_rate: auto" in (tmp_path / "run/config.yaml").read_text()
    assert f"learning_rate={rate:g}" in raylm.plan(settings, tokens_per_second=1).auto_settings

    base = {"model.path": settings["model"], "data.train": settings["data"]}
    outline = outline_sweep(load_config(SweepConfig, {"base": base, "output": str(tmp_path / "sweep")}))
    assert outline.first[0]["optimizer.learning_rate"] == rate
    space = {"training.global_batch_size": ["auto", 32]}
    outline = outline_sweep(
        load_config(SweepConfig, {"base": base, "output": str(tmp_path / "sweep"), "space": space, "search": "walk"})
    )
    starts = {
        trial["training.global_batch_size"]: trial["optimizer.learning_rate"] for trial in reversed(outline.first)
    }
    assert starts == {"auto": rate, 32: 1e-3}


@pytest.mark.parametrize(("change", "expected"), [("global_batch_size=16", 1e-3), ("learning_rate=0.005", 5e-3)])
def test_a_large_batch_or_a_given_rate_stays(
    settings: dict[str, Any], tmp_path: Path, change: str, expected: float
) -> None:
    train(settings, [change])
    assert read_last_settings(tmp_path / "run")["optimizer"]["learning_rate"] == expected


def test_a_resumed_run_keeps_its_rate(settings: dict[str, Any], tmp_path: Path) -> None:
    train(settings, ["learning_rate=0.005"])
    train(settings, ["resume=auto", "max_steps=2"])
    assert read_last_settings(tmp_path / "run")["optimizer"]["learning_rate"] == 5e-3
