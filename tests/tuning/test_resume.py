"""Which settings of a sweep may change when it's resumed."""

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ConfigError
from raylm.tuning.resume import check_functions, check_same_sweep
from tests.tuning.support import RATE, SWEEP

ORIGINAL = load_config(SweepConfig, SWEEP)


def test_limits_resources_and_the_spelling_of_settings_may_change() -> None:
    changes = ["budget.trials=99", "max_concurrent_trials=2", "resources.num_workers=2", "keep=all", "output=moved"]
    changes += ["export_best=false", "cluster.on_shortage=warn", "set.data.train=[d]"]
    check_same_sweep(ORIGINAL, load_config(SweepConfig, SWEEP, changes), "folder")


@pytest.mark.parametrize(
    "change",
    [
        {"mode": "max"},
        {"metric": "train/grad_norm"},
        {"seed": 1},
        {"search": "optuna"},
        {"scheduler": "asha"},
        {f"space.{RATE}": {"choice": [1]}},
        {"base.model.path": "other"},
        {"set.model.path": "other"},
    ],
    ids=str,
)
def test_what_chooses_trains_or_ranks_the_trials_may_not_change(change: dict[str, object]) -> None:
    with pytest.raises(ConfigError) as caught:
        check_same_sweep(ORIGINAL, load_config(SweepConfig, SWEEP, change), "folder")
    assert caught.value.where == "folder"


def test_a_python_object_must_be_passed_again() -> None:
    config = load_config(SweepConfig, SWEEP, {"training.callbacks": [raylm.Callback()]})
    stored = SweepConfig.model_validate_json(config.model_dump_json(exclude_unset=True))
    check_functions(stored, config)
    with pytest.raises(ConfigError) as caught:
        check_functions(stored, stored)
    assert caught.value.where == "set.training.callbacks"
