"""Rollout scores: either a reward, or one of three reasons for not having one.

A source that returns None is skipped, and the others decide. A source that fails or diverges leaves the rollout
unscored. Counting it as 0 would keep more rollouts, but would silently train on the remaining sources alone.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from raylm.errors import UnscoredError

_MAX_REWARD = 1e30
"""Larger rewards could be infinite in fp32."""
_WINDOW = 8
"""Number of generation batches or evaluations to which `rollout.max_unscored_ratio` applies."""


class Status(StrEnum):
    """Whether a rollout has a reward, or why it has none."""

    SCORED = "scored"
    NO_OPINION = "no_opinion"
    """The source returned None."""
    FAILED = "failed"
    """The source raised an error, crashed, exceeded its time limit, or returned something that is not a number."""
    DIVERGED = "diverged"
    """The source returned NaN, infinity or a number that is too large."""


@dataclass(frozen=True, slots=True)
class Score:
    """The result of a reward source for one rollout.

    Attributes:
        reward: NaN unless the status is SCORED.
        problem: Why there is no reward, such as `returned nan`.
    """

    status: Status
    reward: float = math.nan
    problem: str = ""

    @property
    def is_error(self) -> bool:
        """Whether the source failed or diverged."""
        return self.status in (Status.FAILED, Status.DIVERGED)


def read_score(value: Any) -> Score:
    """Converts the value that a reward source returned for one rollout."""
    if value is None:
        return Score(Status.NO_OPINION, problem="returned None")
    try:
        if abs(value) < _MAX_REWARD:
            return Score(Status.SCORED, float(value))
    except (TypeError, ValueError, RuntimeError):  # the last two: arrays and tensors with several elements
        return Score(Status.FAILED, problem=f"returned {value!r:.80} instead of a number")
    return Score(Status.DIVERGED, problem=f"returned {value!s:.20}")


def add_scores(scores: Sequence[Score], weights: Sequence[float]) -> Score:
    """Combines a rollout's scores: returns the first error, or else the weighted sum of the rewards given."""
    for status in (Status.FAILED, Status.DIVERGED):
        for score in scores:
            if score.status == status:
                return score
    terms = [
        weight * score.reward for score, weight in zip(scores, weights, strict=True) if score.status == Status.SCORED
    ]
    if not terms:
        return Score(Status.NO_OPINION, problem="; ".join(score.problem for score in scores))
    total = sum(terms)
    if abs(total) < _MAX_REWARD:
        return Score(Status.SCORED, total)
    return Score(Status.DIVERGED, problem=f"the weighted sum of the rewards is {total:g}")


def describe_rewards(part: str, rewards: Sequence[float], statuses: Sequence[str]) -> dict[str, float]:
    """Returns the mean reward, and the fractions of the rollouts without one. The mean is omitted if no rollout has a
    reward.

    Args:
        part: `train` or `eval`.
        rewards: The reward of each rollout, NaN without a reward.
    """
    scored = [reward for reward in rewards if not math.isnan(reward)]
    metrics = {f"{part}/reward": sum(scored) / len(scored)} if scored else {}
    metrics[f"{part}/unscored"] = 1 - len(scored) / len(rewards)
    for status in (Status.NO_OPINION, Status.FAILED, Status.DIVERGED):
        metrics[f"{part}/unscored_{status}"] = statuses.count(status) / len(rewards)
    return metrics


def describe_reward_sources(part: str, names: Sequence[str], rewards: Sequence[Sequence[float]]) -> dict[str, float]:
    """Returns each source's unweighted mean over the rollouts that it scored.

    Args:
        part: `train` or `eval`.
        rewards: (rollouts, sources), NaN without a reward.
    """
    metrics = {}
    for name, column in zip(names, zip(*rewards, strict=True), strict=True):
        if scored := [reward for reward in column if not math.isnan(reward)]:
            metrics[f"{part}/rewards/{name}/mean"] = sum(scored) / len(scored)
    return metrics


class UnscoredLimit:
    """Stops a run in which too many rollouts have no reward.

    Args:
        max_ratio: `rollout.max_unscored_ratio`.
        needs_rewards: If false, only errors count toward the limit.
    """

    def __init__(self, max_ratio: float, *, needs_rewards: bool) -> None:
        self._max_ratio = max_ratio
        self._needs_rewards = needs_rewards
        self._ratios: dict[int, float] = {}

    def check(self, number: int, groups: Sequence[Sequence[Score]]) -> None:
        """Raises UnscoredError if no rollout has a reward, or if the unscored fraction in recent batches exceeds the
        limit. A single prompt can stop a run only if the limit is 0. A limit of 1 disables the check.

        Args:
            number: The number of the generation batch, or the step of the evaluation. Another call with the same number
                replaces the earlier one.
            groups: The scores of the rollouts of each prompt.
        """
        scores = [score for group in groups for score in group]
        unscored = [score for score in scores if self._is_counted(score)]
        self._ratios[number] = len(unscored) / len(scores)
        if not unscored or self._max_ratio == 1:
            return
        recent = sum(ratio for _, ratio in sorted(self._ratios.copy().items())[-_WINDOW:])  # other threads add items
        allowed = max(self._max_ratio * _WINDOW, 1 / len(groups)) if self._max_ratio else 0.0
        if recent > allowed or (len(unscored) == len(scores) and len(groups) > 1):
            raise UnscoredError(
                f"rollout.max_unscored_ratio={self._max_ratio:g}",
                f"{len(unscored)} of {len(scores)} rollouts have no reward. {find_most_common_problem(unscored)}.",
                "Fix this, or set rollout.max_unscored_ratio=1 to skip such rollouts. Then continue with resume=auto.",
            )

    def _is_counted(self, score: Score) -> bool:
        return score.is_error or (self._needs_rewards and score.status == Status.NO_OPINION)


def find_most_common_problem(scores: Sequence[Score]) -> str:
    """Returns the most common error among unscored rollouts, or the most common reason if none is an error."""
    errors = [score for score in scores if score.is_error]
    return Counter(score.problem for score in errors or scores).most_common(1)[0][0]
