"""The checkpoints that a run writes because 30 minutes are nearly over."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from tests.training.support import Rows, make_config, run_in_process


@pytest.mark.parametrize(
    ("settings", "is_trial", "expected"),
    [
        ([], False, [(2, False), (4, True)]),
        (["checkpoint.interval_steps=3"], False, [(3, True), (4, True)]),
        (["checkpoint.interval_steps=3"], True, [(2, False), (3, True), (4, True)]),
    ],
)
def test_without_an_interval_a_run_saves_within_30_minutes(
    settings: list[str],
    is_trial: bool,
    expected: list[tuple[int, bool]],
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each step takes 15 minutes. expected: the steps with a checkpoint, and whether it can be the best one."""
    clock = SimpleNamespace(monotonic=count(0, 900).__next__)
    monkeypatch.setattr("raylm.training.callbacks.checkpoints.time", clock)
    common = ["training.max_steps=4", "training.global_batch_size=1", "checkpoint.keep_last=9"]
    config = make_config(tiny_model_dir, tmp_path, *common, "checkpoint.metric=train/loss", *settings)
    run_in_process(config, Rows(), is_trial=is_trial)
    checkpoints = map(read_meta, list_checkpoints(tmp_path / "checkpoints"))
    assert [(meta.step, meta.score is not None) for meta in checkpoints] == expected
