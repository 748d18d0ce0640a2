"""Every objective in the table can be built, which mypy can't check."""

from typing import get_type_hints

import pytest

from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, PROMPTS
from raylm.config.train import TrainConfig
from raylm.objectives.build import make_objective


@pytest.mark.parametrize("name", OBJECTIVES)
def test_each_objective_gets_the_class_that_takes_its_settings(name: str) -> None:
    settings = ["model=student", "data=rows.jsonl", f"objective={name}"]
    if OBJECTIVES[name].row_kind == PROMPTS:
        settings.append("rewards=rewards.py:score")
    if name.endswith("distill"):
        settings.append("teacher=teacher")
    objective = make_objective(load_config(TrainConfig, None, settings))
    if name != "sft":  # which takes the `loss` section instead
        assert get_type_hints(type(objective).__init__)["settings"] is type(OBJECTIVES[name].defaults)
