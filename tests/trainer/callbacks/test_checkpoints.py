"""Which checkpoints a run keeps, and what they carry over a resume besides weights."""

from pathlib import Path
from unittest import mock

import pytest

from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.run_dir import RunDir
from raylm.trainer.data import WorkerData
from raylm.trainer.job import Resources, WorkerJob
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.launch.in_process import train_in_process
from tests.support.history import connect
from tests.trainer.support import Rows, list_saved_steps, make_config, make_plan, run_in_process


class Scores(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        run.log({"eval/loss": [1, 9, 5, 5, 5][run.step - 1], "eval/accuracy": [0.5, 0.1, 0.9, 0.5, 0.5][run.step - 1]})


@pytest.mark.parametrize(
    ("setting", "kept"),
    [
        ("keep_last=3", [1, 3, 4, 5]),
        ("keep_last=null", [1, 2, 3, 4, 5]),
        ("keep_best=false", [5]),
        ("mode=max", [2, 5]),
        ("metric=eval/accuracy", [3, 5]),
    ],
)
def test_the_settings_choose_the_checkpoints_to_keep(
    setting: str, kept: list[int], tiny_model_dir: Path, tmp_path: Path
) -> None:
    common = ["num_epochs=5", "checkpoint={saves_per_epoch: 1, keep_last: 1}", f"callbacks=['{__name__}:Scores']"]
    run_in_process(make_config(tiny_model_dir, tmp_path, *common, f"checkpoint.{setting}"), Rows(1))
    assert list_saved_steps(tmp_path) == kept
    meta = read_meta(tmp_path / "checkpoints/step-00000005")
    assert (meta.eval_loss, meta.epoch) == (5, 5)


class OverflowingScale(Callback):
    def before_step(self, run: Run) -> None:
        if run.step == 0:
            run.scaler.scale = 2.0**40


def test_the_loss_scale_of_fp16_survives_a_resume(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.trainer.callbacks.metrics.measure_peak_flops", lambda *_: 1e12)  # seconds on a CPU
    settings = ["precision=fp16", "checkpoint.interval_steps=1", f"callbacks=['{__name__}:OverflowingScale']"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    run_in_process(config, Rows(1), stop_after=1)
    lines = run_in_process(config, Rows(1), start_from=tmp_path / "checkpoints/step-00000001", start=1)
    assert [(line["train/loss_scale"], line["train/overflow_steps"]) for line in lines] == [(2**39, 1), (2**38, 2)]
    assert not any("train/grad_norm" in line for line in lines)


def test_a_synchronous_checkpoint_needs_no_copy(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, "checkpoint={interval_steps: 1, asynchronous: false}")
    with mock.patch.object(CheckpointWriter, "save", autospec=True, side_effect=CheckpointWriter.save) as save:
        run_in_process(config, Rows(1))
    assert [call.kwargs["copy"] for call in save.call_args_list] == [False, False]


def test_the_history_is_uploaded_before_each_checkpoint_counts(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    monkeypatch.setattr("raylm.training.supervisor.upload_history", lambda run: seen.append(list_saved_steps(run.path)))
    config = make_config(tiny_model_dir, tmp_path, "checkpoint.interval_steps=1")
    rows = Rows(1)
    job = WorkerJob(config, RunDir(tmp_path), 2, (1, 1), None, resources=Resources(threads=1))
    train_in_process(job, WorkerData(rows.to_table(), make_plan(config, rows)), connect(job.run_dir))
    assert seen == [[], [1]]
