"""How many GPUs a sweep's trials get."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.cluster.hardware import Gpu
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.training.data.steps import choose_steps
from raylm.tuning.layout import plan_trial_layout
from raylm.tuning.trial_configs import TrialConfigs
from tests.support.machines import MODELS, describe_machines, describe_run, describe_workload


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
    configs = TrialConfigs(load_config(SweepConfig, sweep), tmp_path / "sweep")
    for settings in configs.build_grid():
        workload = describe_workload(base)
        data = SimpleNamespace(workload=workload, order=workload.order, steps=choose_steps(base, workload.table))
        plan_trial_layout(
            configs, describe_machines(Gpu("card", 12 * 2**30), 8), settings, configs.build(0, settings), data
        )
    assert [configs.build(0, settings).cluster.num_workers for settings in configs.build_grid()] == expected
