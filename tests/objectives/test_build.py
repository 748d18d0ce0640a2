"""Every objective in the table can be built, which mypy can't check, and gets the run's settings."""

from pathlib import Path
from typing import get_type_hints

import pytest
import torch

from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, PROMPTS
from raylm.config.train import TrainConfig
from raylm.objectives.build import make_objective
from tests.trainer.strategies.support import save_model_with_experts
from tests.trainer.support import CPU, Rows, load_module, make_config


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


@pytest.mark.parametrize("setting", ["label_smoothing=0.5", "neftune_alpha=50", "router_aux_loss_coef=1"])
def test_each_loss_setting_changes_training_but_not_evaluation(setting: str, tmp_path: Path) -> None:
    save_model_with_experts(tmp_path)
    module = load_module(make_config(tmp_path, tmp_path, f"loss.{setting}"), CPU, "fp32")
    batch = Rows(2).batch([0, 1])
    assert module.train()(batch)[0].item() != pytest.approx(module.eval()(batch)[0].item(), rel=1e-4)


@pytest.mark.parametrize(
    ("settings", "name", "value"),
    [
        *((f"objective={name}", "beta", 0.7) for name in ("dpo", "ipo", "simpo", "orpo", "kto")),
        ("objective=reward", "center_rewards_coefficient", 0.7),
        ("objective=grpo rewards=r.py:f", "clip_high", 0.7),
    ],
)
def test_an_objective_gets_the_users_value(settings: str, name: str, value: float) -> None:
    config = load_config(TrainConfig, None, ["model=m", "data=d", *settings.split(), f"objective.{name}={value}"])
    assert getattr(make_objective(config)._settings, name) == value


@pytest.mark.parametrize(
    ("objective", "expected"), [("grpo", 0.5), ("online_distill teacher=t", 0.5), ("distill teacher=t", 1.0)]
)
def test_only_online_objectives_use_the_temperature_of_rollouts(objective: str, expected: float) -> None:
    settings = f"model=m data.train=d data.eval=e rewards=r.py:f rollout.temperature=0.5 objective={objective}"
    assert make_objective(load_config(TrainConfig, None, settings.split()))._temperature == expected


@pytest.mark.parametrize(
    ("method", "dtype"), [("full", torch.float32), ("lora", torch.bfloat16), ("qlora", torch.uint8)]
)
def test_only_trained_matrices_are_converted_to_fp32(method: str, dtype: torch.dtype, tmp_path: Path) -> None:
    save_model_with_experts(tmp_path, torch.bfloat16)
    module = load_module(make_config(tmp_path, tmp_path, f"method={method}"), CPU, "bf16")
    assert module.model.get_decoder().layers[0].self_attn.q_proj.weight.dtype == dtype
