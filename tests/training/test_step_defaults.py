"""Defaults that depend on a run's batch size and length are the same in a run, its plan, a sweep and a resumed run."""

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


@pytest.mark.parametrize(("change", "expected"), [("global_batch_size=16", 1e-3), ("learning_rate=0.005", 5e-3)])
def test_a_large_batch_or_a_given_rate_stays(
    settings: dict[str, Any], tmp_path: Path, change: str, expected: float
) -> None:
    train(settings, [change])
    assert read_last_settings(tmp_path / "run")["optimizer"]["learning_rate"] == expected


def test_an_extended_lisa_run_keeps_its_interval(settings: dict[str, Any], tmp_path: Path) -> None:
    lisa = ["method=lisa", "num_active_layers=1"]
    train(settings, lisa)
    train(settings, [*lisa, "resume=auto", "max_steps=1000", "max_time_s=0.001"])
    attempts = read_attempts(tmp_path / "run")
    assert [(attempt.num_steps, attempt.settings["lisa"]["interval_steps"]) for attempt in attempts] == [
        (1, 4),
        (1000, 4),
    ]
    assert (
        "lisa.interval_steps=20"
        in raylm.plan(
            settings, [*lisa, "max_steps=1000", f"output={tmp_path / 'new'}"], tokens_per_second=1
        ).auto_settings
    )
