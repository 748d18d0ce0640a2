"""`raylm.sweep` on a Ray cluster: trials, a failing trial, the best checkpoint, and the cleanup."""

import csv
import json
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, ConfigError, RunDirError
from raylm.runs.checkpoints.layout import open_state, read_meta
from raylm.runs.metrics import read_events, read_metrics
from raylm.tuning.journal import read_journal
from tests.conftest import PAIRS
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("ray_cluster")


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> dict[str, Any]:
    return {
        "base": {
            "model": {"path": str(tiny_model_dir)},
            "data": {"train": str(write_dataset(PAIRS)), "eval": str(write_dataset(PAIRS[:6], "e.json"))},
            "training": {"global_batch_size": 4, "max_steps": 4, "num_epochs": 9, "eval_interval_steps": 1},
            "optimizer": {"max_grad_norm": 1e9},
            "metrics": {"report_to": []},
        },
        "set": {"data.max_seq_len": 64, "training.precision": "fp32", "schedule.name": "constant"},
        "dir": str(tmp_path / "sweep"),
        "space": {"optimizer.learning_rate": {"choice": [3e-2, 1e30, 1e-5]}},
        "search": "grid",
        "max_concurrent_trials": 2,
    }


@pytest.mark.slow
def test_a_sweep_with_a_failing_and_a_lagging_trial_keeps_the_best_model(
    settings: dict[str, Any], ray_cluster: Any
) -> None:
    """The best report and its checkpoint are kept. No actor or placement group is left."""
    settings["scheduler"] = {"name": "asha", "reduction_factor": 2, "grace_percent": 50}
    settings["seed"] = 5  # a scheduler shuffles the grid, and this seed keeps its order
    settings["max_concurrent_trials"] = 1  # the best trial reaches the rung first
    settings["base"]["training"]["max_steps"] = 8
    result = raylm.sweep(settings)
    sweep = Path(result.sweep_dir)
    assert result.states == {"finished": 1, "failed": 1, "stopped": 1}
    assert not result.interrupted
    state = read_journal(sweep)
    failed = state.trials[1]
    assert failed.settings == {"optimizer.learning_rate": 1e30}
    assert "the gradient norm nan; the weights were not updated" in failed.reason
    assert state.trials[2].reports[-1].step == 4
    assert max(line["step"] for line in read_metrics(sweep / "trials/0002")) <= 5  # the decision costs one step
    evaluations = {
        number: {
            line["step"]: line["eval/loss"]
            for line in read_metrics(sweep / "trials" / f"{number:04d}")
            if "eval/loss" in line
        }
        for number in (0, 2)
    }
    value, number, step = min((loss, n, s) for n, found in evaluations.items() for s, loss in found.items())
    assert (result.best, result.step, result.value) == (number, step, value)
    assert {report.step: report.value for report in state.trials[0].reports} == evaluations[0]
    assert result.checkpoint is not None
    meta = read_meta(Path(result.checkpoint))
    assert meta.step == step
    open_state(Path(result.checkpoint), meta)  # raises an error if a file is damaged
    assert not list((sweep / "trials" / "0002").glob("checkpoints/step-*"))  # only the best trial keeps them
    assert (sweep / "best" / "export" / "model.safetensors").is_file()
    best = load_config(TrainConfig, sweep / "best.yaml")
    assert best.optimizer.learning_rate == 3e-2
    assert best.export.enabled
    for folder in (sweep / "trials").iterdir():
        assert "tokenizing" not in [event["phase"] for event in read_events(folder)]
    rows = list(csv.DictReader(Path(result.results).read_text().splitlines()))
    assert rows[0]["trial"] == "0"
    assert {row["state"] for row in rows} == {"finished", "failed", "stopped"}
    _check_cleanup(ray_cluster)
    with pytest.raises(RunDirError, match=r"contains another sweep.*--resume"):
        raylm.sweep(settings)
    before = (sweep / "journal.jsonl").read_text()
    again = raylm.sweep(resume=sweep)
    assert (again.best, again.step) == (result.best, result.step)
    starts = [line for line in (sweep / "journal.jsonl").read_text().splitlines() if '"start"' in line]
    assert len(starts) == 3 == before.count('"start"')


def _check_cleanup(ray: Any) -> None:
    """Checks that no placement group and no CPU is in use. Ray needs a moment to notice killed processes."""

    def is_free() -> bool:
        groups = ray.util.placement_group_table().values()
        return all(group["state"] == "REMOVED" for group in groups) and ray.available_resources().get("CPU") == 6

    wait_until(is_free, "no placement group and no CPU is in use")


def test_trials_that_do_not_fit_into_the_cluster_are_rejected_at_once(settings: dict[str, Any]) -> None:
    with pytest.raises(ClusterError, match="1 worker needs 1 GPU, but the cluster has 0"):
        raylm.sweep(settings, {"resources.gpus_per_worker": 1})
    with pytest.raises(ClusterError, match="can only run 3 trials at a time, not 9"):
        raylm.sweep(settings, {"max_concurrent_trials": 9})
    assert not read_journal(Path(settings["dir"])).trials


def test_a_resumed_sweep_must_have_the_same_configuration(settings: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(RunDirError, match="contains no sweep"):
        raylm.sweep(resume=tmp_path)
    folder = Path(settings["dir"])
    with pytest.raises(ClusterError):
        raylm.sweep(settings, {"max_concurrent_trials": 9})
    with pytest.raises(ConfigError, match=r"space\.optimizer\.learning_rate.* is now \[1\.0\]"):
        raylm.sweep(resume=folder, overrides={"space.optimizer.learning_rate": {"choice": [1.0]}})
    assert json.loads((folder / "journal.jsonl").read_text() or "{}") == {}
