"""Rewards for the model's completions in a run that isn't online."""

from pathlib import Path

import pytest
import torch

from raylm.errors import ConfigError
from raylm.rollouts.engine import PolicyWeights
from raylm.runs.checkpoints.layout import read_meta
from tests.trainer.support import Rows, make_config, run_in_process


class Rater:
    """In place of a RolloutCollector: rates weights without an engine."""

    progress = ""

    def start(self) -> torch.dtype:
        return torch.float32

    def evaluate(self, weights: PolicyWeights, num_steps: int) -> dict[str, float]:
        """The reward falls with each evaluation."""
        return {"eval/reward": -float(read_meta(weights.folder).step), "eval/completions/mean_length": 4.0}

    def close(self) -> None:
        """Nothing to do."""


def test_rewards_of_completions_are_a_metric_of_any_training(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = Rows(seed=1)
    settings = ("data.eval=e.json", "training.max_steps=3", "training.eval_interval_steps=1", "rollout.max_tokens=8")
    metric = ("rollout.rewards=r.py:f", "checkpoint.metric=eval/reward", "training.early_stopping_patience=1")
    config = make_config(tiny_model_dir, tmp_path / "run", *settings, *metric)
    lines = run_in_process(config, Rows(), evaluation=lambda: [rows.batch(range(24))], rollouts=Rater)
    rewards = [line["eval/reward"] for line in lines if "eval/reward" in line]
    assert rewards == [0.0, -1.0]
    assert len([line for line in lines if "eval/loss" in line]) == 2
    assert max(line["step"] for line in lines) == 2, "stopped early, because the reward has fallen"


def test_an_evaluation_without_any_reward_selects_no_checkpoint(tiny_model_dir: Path, tmp_path: Path) -> None:
    class Failing(Rater):
        def evaluate(self, weights: PolicyWeights, num_steps: int) -> dict[str, float]:
            return {"eval/unscored": 1.0}

    settings = ("data.eval=e.json", "training.max_steps=1", "rollout.max_tokens=8", "rollout.rewards=r.py:f")
    config = make_config(tiny_model_dir, tmp_path / "run", *settings, "checkpoint.metric=eval/reward")
    run_in_process(config, Rows(), evaluation=lambda: [Rows(seed=1).batch(range(24))], rollouts=Failing)
    assert read_meta(tmp_path / "run/checkpoints/step-00000001").score is None


def test_rewards_without_data_eval_are_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"only scores completions for data\.eval\. Set data\.eval"):
        make_config(tiny_model_dir, tmp_path / "run", "rollout.rewards=r.py:f")
