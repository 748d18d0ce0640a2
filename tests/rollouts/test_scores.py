"""Rollouts without a reward: the three reasons, their sum over sources, their metrics and their limit."""

import math
from typing import Any

import numpy as np
import pytest
import torch

from raylm.errors import ConfigError
from raylm.rollouts.scores import Score, Status, UnscoredLimit, add_scores, describe_rewards, read_score

ONE = Score(Status.SCORED, 1.0)
NONE = Score(Status.NO_OPINION, problem="a.py:f returned None")
FAILED = Score(Status.FAILED, problem="a.py:f crashed its process")
DIVERGED = Score(Status.DIVERGED, problem="a.py:f returned nan")


@pytest.mark.parametrize(
    ("status", "values"),
    [
        (Status.SCORED, [0, -1.5, True, np.float32(2), np.bool_(True), torch.tensor(0.5)]),
        (Status.NO_OPINION, [None]),
        (Status.FAILED, ["1.0", [1.0], {"reward": 1}, 1j, np.ones(2), torch.ones(2)]),
        (Status.DIVERGED, [math.nan, -math.inf, 1e31, 10**400, np.float32("nan"), torch.tensor(math.inf)]),
    ],
)
def test_the_status_of_a_value(status: Status, values: list[Any]) -> None:
    scores = [read_score(value) for value in values]
    assert [score.status for score in scores] == [status] * len(values)
    assert {math.isnan(score.reward) for score in scores} == {status != Status.SCORED}


def test_only_a_source_without_an_opinion_is_skipped() -> None:
    assert add_scores([NONE, ONE, ONE], [5, 2, 0.5]) == Score(Status.SCORED, 2.5)
    assert add_scores([ONE, FAILED], [1, 1]) is FAILED
    assert add_scores([DIVERGED, ONE], [1, 1]) is DIVERGED
    assert add_scores([DIVERGED, NONE, FAILED], [1, 1, 1]) is FAILED
    assert add_scores([NONE, NONE], [1, 1]).status == Status.NO_OPINION
    assert add_scores([ONE], [1e39]).status == Status.DIVERGED


def test_metrics_count_each_reason_and_invent_no_reward() -> None:
    scores = [ONE, Score(Status.SCORED, 2.0), NONE, FAILED, FAILED, *[DIVERGED] * 3]
    assert describe_rewards("eval", [score.reward for score in scores], [score.status for score in scores]) == {
        "eval/reward": 1.5,
        "eval/unscored": 6 / 8,
        "eval/unscored_no_opinion": 1 / 8,
        "eval/unscored_failed": 2 / 8,
        "eval/unscored_diverged": 3 / 8,
    }
    assert "train/reward" not in describe_rewards("train", [math.nan], ["failed"])


def count_accepted(max_ratio: float, scores: list[Score], *, needs_rewards: bool = True) -> int:
    """Returns how many of 20 equal generation batches are accepted. scores: of prompts with one rollout each."""
    limit = UnscoredLimit(max_ratio, needs_rewards=needs_rewards)
    for number in range(20):
        try:
            limit.check(number, [[score] for score in scores])
        except ConfigError:
            return number
    return 20


@pytest.mark.parametrize("score", [NONE, FAILED, DIVERGED])
def test_the_limit(score: Score) -> None:
    assert count_accepted(0.1, [score, *[ONE] * 15]) == 20
    assert count_accepted(0.1, [score, *[ONE] * 3]) == 3
    assert count_accepted(0.1, [score]) == 1, "a single call does not stop a run"
    assert count_accepted(0.9, [score, score]) == 0
    assert count_accepted(0, [score, *[ONE] * 99]) == 0
    assert count_accepted(1, [score, score]) == 20
    assert count_accepted(0, [score, score], needs_rewards=False) == (20 if score is NONE else 0)


def test_the_message_names_an_error_before_a_missing_opinion() -> None:
    with pytest.raises(ConfigError, match=r"3 of 3 rollouts have no reward\. a\.py:f crashed its process\. Fix this"):
        UnscoredLimit(0.1, needs_rewards=True).check(0, [[NONE], [NONE], [FAILED]])
