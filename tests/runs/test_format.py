"""Runs and sweeps in another format are refused and left unchanged."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

import raylm
from raylm.cli.entry import main
from raylm.errors import RaylmError
from raylm.runs.attempts import FORMAT, OTHER_FORMAT_PROBLEM
from raylm.tuning.trials import Trial, write_trial


@pytest.fixture
def newer_run(tmp_path: Path) -> Path:
    run = tmp_path / "run"
    run.mkdir()
    config = {
        "model": {"path": "m"},
        "data": {"train": [{"path": "d"}]},
        "objective": {"name": "sft"},
        "run": {"output": str(run)},
    }
    (run / "config.yaml").write_text(json.dumps(config))
    (run / "attempts.jsonl").write_text(json.dumps({"format": FORMAT + 1}) + "\n")
    (run / ".raylm-run").touch()
    (run / "events.jsonl").write_text('{"phase": "done", "time": 1}\n')
    (run / "metrics.jsonl").write_text('{"step": 1, "train/loss": 2.0}\n')
    return run


COMMANDS: dict[str, Callable[[Path], list[str]]] = {
    "resume": lambda run: ["train", str(run / "config.yaml"), "training.resume=auto"],
    "export": lambda run: ["export", str(run)],
    "explain": lambda run: ["explain", str(run)],
    "report": lambda run: ["report", str(run)],
}


@pytest.mark.parametrize("command", COMMANDS)
def test_a_newer_run_is_refused_and_not_changed(
    command: str, newer_run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = {path: path.read_bytes() for path in newer_run.iterdir()}
    assert main(COMMANDS[command](newer_run)) == 2
    assert f"{newer_run}: {OTHER_FORMAT_PROBLEM}" in capsys.readouterr().err
    assert {path: path.read_bytes() for path in newer_run.iterdir()} == before


def test_a_newer_run_is_still_listed(newer_run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["runs", str(newer_run.parent)]) == 0
    assert "loss 2" in capsys.readouterr().out


def test_a_newer_sweep_is_refused(tmp_path: Path) -> None:
    (tmp_path / ".raylm-sweep").touch()
    (tmp_path / "sweep.yaml").write_text("new_setting: 1")
    write_trial(tmp_path, Trial(0, {}, format=FORMAT + 1))
    with pytest.raises(RaylmError, match=OTHER_FORMAT_PROBLEM):
        raylm.sweep(resume=tmp_path)
