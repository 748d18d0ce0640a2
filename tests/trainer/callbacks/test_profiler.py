"""Which steps end up in which profiler trace."""

import gzip
import json
from pathlib import Path

import pytest
import torch

from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.deletion import delete_run
from raylm.runs.run_dir import TRACES_FOLDER
from raylm.training.callbacks import Callback, Run
from tests.trainer.support import Rows, make_config, run_in_process

ROWS = Rows()
SETTINGS = (
    "training.num_epochs=null",
    "training.max_steps=5",
    "training.global_batch_size=2",
    f"training.callbacks=[{__file__}:MarkSteps]",
)


class MarkSteps(Callback):
    """Leaves each step's number in the trace."""

    def before_step(self, run: Run) -> None:
        with torch.profiler.record_function(f"mark {run.step + 1}"):
            pass


def _read_recorded_steps(run_dir: Path) -> dict[str, list[int]]:
    steps = {}
    for file in (run_dir / TRACES_FOLDER).iterdir():
        names = {event["name"] for event in json.loads(gzip.decompress(file.read_bytes()))["traceEvents"]}
        assert "MmBackward0" in names
        steps[file.name] = sorted(int(name.removeprefix("mark ")) for name in names if name.startswith("mark "))
    return steps


def test_consecutive_steps_share_a_trace_until_the_run_ends(tiny_model_dir: Path, tmp_path: Path) -> None:
    run_in_process(make_config(tiny_model_dir, tmp_path, *SETTINGS, "training.profile_steps=2,3,5,6"), ROWS)
    assert _read_recorded_steps(tmp_path) == {"step-2-rank-0.json.gz": [2, 3], "step-5-rank-0.json.gz": [5]}
    delete_run(tmp_path)
    assert not (tmp_path / TRACES_FOLDER).exists()


def test_an_interrupted_recording_is_saved_and_resumed(tiny_model_dir: Path, tmp_path: Path) -> None:
    checkpoints = ("checkpoint.interval_steps=2", "checkpoint.asynchronous=false")
    config = make_config(tiny_model_dir, tmp_path, *SETTINGS, *checkpoints, "training.profile_steps=2,3,4")
    run_in_process(config, ROWS, stop_after=2)
    (checkpoint,) = list_checkpoints(tmp_path / "checkpoints")
    run_in_process(config, ROWS, start_from=checkpoint, start=2)
    assert _read_recorded_steps(tmp_path) == {"step-2-rank-0.json.gz": [2], "step-3-rank-0.json.gz": [3, 4]}


def test_training_goes_on_if_a_trace_cannot_be_saved(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / TRACES_FOLDER).touch()
    metrics = run_in_process(make_config(tiny_model_dir, tmp_path, *SETTINGS, "training.profile_steps=2"), ROWS)
    assert metrics[-1]["step"] == 5
    assert [record.levelname for record in caplog.records if record.name.endswith("profiler")] == ["WARNING"]
