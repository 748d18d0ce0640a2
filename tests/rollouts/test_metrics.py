"""A step's rollout metrics, and its sample for the terminal."""

import json
import math

import pyarrow as pa
import pytest

from raylm.config.metrics import infer_metric_mode
from raylm.config.rollout import RolloutConfig
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from raylm.rollouts.metrics import compute_rollout_metrics, format_sample


def make_rows(text: str = "4") -> pa.Table:
    """Two rollouts. The second has a tool's reply between its tokens, and one source has no opinion about it."""
    shared = {"step": 0, "group": 0, "status": "scored", "prompt": json.dumps({"prompt": "2 + 2?"}), "text": text}
    first = {"log_probs": [-1], "weights_steps": [0], "rewards": [1, 0.5], "reward": 2.5}
    second = {"log_probs": [-2, 0, -6], "weights_steps": [0, -1, 0], "rewards": [0, math.nan], "reward": 0}
    rows = [first | {"sample": 0, "is_truncated": True}, second | {"sample": 1, "is_truncated": False}]
    return pa.Table.from_pylist([shared | row for row in rows], ROLLOUT_SCHEMA)


def test_each_source_has_its_own_unweighted_mean_and_entropy_counts_only_sampled_tokens() -> None:
    metrics = compute_rollout_metrics(make_rows(), ["correct", "tags"])
    expected = {
        "train/reward": 1.25,
        "train/rewards/correct/mean": 0.5,
        "train/rewards/tags/mean": 0.5,
        "train/entropy": 3,
        "train/completions/mean_length": 1.5,
        "train/completions/clipped_ratio": 0.5,
    }
    assert {name: metrics[name] for name in expected} == pytest.approx(expected)
    assert infer_metric_mode("eval/rewards/correct/mean") == "max"


def test_a_sample_keeps_the_answer_at_its_end_and_cannot_control_the_terminal() -> None:
    sample = format_sample(make_rows("\x1b[2J" + "hmm " * 1000 + "it's 4"), ["correct", "tags"])
    assert "correct 1, tags 0.5" in sample
    assert sample.endswith("it's 4")
    assert len(sample) < 800
    assert "\x1b" not in sample


def test_sources_get_short_unique_names() -> None:
    sources = ["a.py:rate", "pkg.b:rate", "org/judge-1.5", "runs/reward/export", make_rows, lambda completions: []]
    names = RolloutConfig(rewards=sources, agent="a.py:solve").reward_names
    assert names == ["rate_1", "rate_2", "judge-1.5", "reward", "make_rows", "lambda", "agent"]
