"""How many GPUs a sweep's trials get, and how much disk space they need."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from raylm.cluster.hardware import Gpu
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import RunDirError
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.training.data.steps import choose_steps
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.layout import TrialFiles, TrialPlanner
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TrialState, write_trial
from tests.support.machines import MODELS, describe_machines, describe_run, describe_workload
from tests.tuning.support import load_sweep, make_recorder, make_trial_configs


@pytest.mark.parametrize(("resources", "expected"), [({}, [1, 2]), ({"num_workers": 4}, [4, 4])])
def test_each_method_gets_the_fewest_gpus_that_fit(
    tmp_path: Path, resources: dict[str, Any], expected: list[int]
) -> None:
    base = describe_run(MODELS["Llama 8B"] | {"num_hidden_layers": 4, "vocab_size": 4096}, tmp_path, "on_shortage=warn")
    sweep = {
        "base": base.model_dump(mode="json", exclude_unset=True),
        "space": {"training.method": {"choice": ["lora", "full"]}},
        "search": "grid",
        "resources": resources,
    }
    configs = TrialConfigs(load_config(SweepConfig, sweep), SweepDir(tmp_path / "sweep"))
    planner = TrialPlanner(configs, describe_machines(Gpu("card", 12 * 2**30), 8))
    for settings in configs.build_grid():
        workload = describe_workload(base)
        data = SimpleNamespace(workload=workload, order=workload.order, steps=choose_steps(base, workload.table))
        planner.plan(settings, configs.build(0, settings), data)
    assert [configs.build(0, settings).cluster.num_workers for settings in configs.build_grid()] == expected


def test_a_trial_holds_its_best_and_latest_checkpoints_while_it_writes_another(
    sweep: dict[str, Any], tmp_path: Path
) -> None:
    configs = load_sweep(sweep, {"training.eval_interval_steps": 1})
    planner = TrialPlanner(configs, Machines(host_bytes=2**34, use_gpu=False))
    SweepData(configs.check()[:1], tmp_path, planner.plan)
    (files,) = planner.samples
    assert (files.kept_bytes / files.checkpoint_bytes, files.peak_bytes / files.checkpoint_bytes) == (2, 3)


@pytest.mark.parametrize(
    ("overrides", "earlier", "sizes", "expected", "certain"),
    [
        pytest.param({}, [], [10], 110, 35, id="four running and the leader"),
        pytest.param({"trials": 3}, [], [10], 70, 35, id="fewer trials than slots"),
        pytest.param({"trials": 1}, [], [10], 45, 35, id="the export"),
        pytest.param({"trials": 1, "export_best": False}, [], [10], 30, 10, id="no export"),
        pytest.param({"keep": "all"}, [], [10], 625, 325, id="all kept"),
        pytest.param({"keep": "all", "budget.time_s": 9999}, [], [10], 105, 65, id="time may run out"),
        pytest.param({"trials": 2}, [], [10, 100], 320, 35, id="one large trial"),
        pytest.param({}, ["finished", "unfinished", "unfinished"], [10], 50, 0, id="resumed"),
        pytest.param({"trials": 2}, ["finished", "unfinished"], [10, 100], 10, 5, id="the last trial"),
        pytest.param({"trials": 2}, ["finished", "failed"], [10], 0, 0, id="nothing left"),
    ],
)
def test_the_disk_check_counts_what_a_sweep_holds_at_once(
    overrides: dict[str, object],
    earlier: list[TrialState],
    sizes: list[int],
    expected: int,
    certain: int,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """There are 30 trials, four at a time. `sizes` are the bytes per checkpoint, and the export has 25."""
    configs = make_trial_configs(tmp_path, model=str(tmp_path), **overrides)
    for number, state in enumerate(earlier):
        write_trial(tmp_path, Trial(number, {}, state))
        writer = CheckpointWriter(configs.trial_dir(number) / "checkpoints", asynchronous=False)
        for step in (1, 2):
            writer.save({"w": TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(step))
    planner = TrialPlanner(configs, Machines(host_bytes=0, use_gpu=False))
    planner.samples = [TrialFiles(configs.build(0, {}), size, 2 * size, 3 * size, 25) for size in sizes]
    usage = shutil.disk_usage(tmp_path)._replace(free=expected)
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)
    monkeypatch.setattr("raylm.training.checks.disk.is_on_cluster", lambda: False)
    planner.check_disk(make_recorder(configs), 4)
    assert str(tmp_path) not in caplog.text
    if expected:
        for free_bytes in (expected - 1, certain):
            usage = usage._replace(free=free_bytes)
            planner.check_disk(make_recorder(configs), 4)
        assert caplog.text.count(str(tmp_path)) == 2
    if certain or "failed" in earlier:
        usage = usage._replace(free=max(0, certain - 1))
        with pytest.raises(RunDirError) as caught:
            planner.check_disk(make_recorder(configs, retry_failed=True), 4)
        assert caught.value.where.startswith(str(tmp_path))


@pytest.mark.parametrize(("max_steps", "warns"), [(2, True), (99, False)])
def test_a_scheduler_warns_about_trials_with_a_single_evaluation(
    max_steps: int, warns: bool, sweep: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    sweep["base"] |= {"training.eval_interval_steps": None, "training.evals_per_epoch": "auto"}
    configs = load_sweep(sweep, {"scheduler": "asha", "training.max_steps": max_steps})
    SweepData(configs.check(), tmp_path, TrialPlanner(configs, Machines(host_bytes=0, use_gpu=False)).plan)
    assert ("evals_per_epoch" in caplog.text) == warns
