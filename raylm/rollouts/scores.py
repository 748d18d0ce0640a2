"""The score of an answer: a reward, or one of three reasons why it has none.

A source without an opinion is skipped, so the other sources decide. A source that failed or diverged leaves the answer
without a reward. Counting it as 0 would keep more answers, but train on the remaining sources without notice.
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
"""Number of rounds or evaluations to which `rollout.max_unscored_ratio` applies."""


class Status(StrEnum):
    """Whether an answer has a reward, or why it has none."""

    SCORED = "scored"
    NO_OPINION = "no_opinion"
    """The source returned None."""
    FAILED = "failed"
    """The source raised an error, crashed, exceeded its time limit, or returned something that is not a number."""
    DIVERGED = "diverged"
    """The source returned NaN, infinity or a number that is too large."""


@dataclass(frozen=True, slots=True)
class Score:
    """reward: NaN unless the status is SCORED. problem: why there is no reward, such as `returned nan`."""

    status: Status
    reward: float = math.nan
    problem: str = ""

    @property
    def is_error(self) -> bool:
        """Whether the source failed or diverged."""
        return self.status in (Status.FAILED, Status.DIVERGED)


def read_score(value: Any) -> Score:
    """Converts the value that a reward source returned for one answer."""
    if value is None:
        return Score(Status.NO_OPINION, problem="returned None")
    try:
        if abs(value) < _MAX_REWARD:
            return Score(Status.SCORED, float(value))
    except (TypeError, ValueError, RuntimeError):  # the last two: arrays and tensors with several elements
        return Score(Status.FAILED, problem=f"returned {value!r:.80} instead of a number")
    return Score(Status.DIVERGED, problem=f"returned {value!s:.20}")


def add_scores(scores: Sequence[Score], weights: Sequence[float]) -> Score:
    """Returns the score of an answer from those of its sources: the first error, otherwise the weighted sum of the
    sources with an opinion."""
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
    """Returns the mean reward, and the fractions of the answers without one. The mean is omitted if no answer has a
    reward. part: `train` or `eval`. rewards: of each answer, NaN without a reward."""
    known = [reward for reward in rewards if not math.isnan(reward)]
    metrics = {f"{part}/reward": sum(known) / len(known)} if known else {}
    metrics[f"{part}/unscored"] = 1 - len(known) / len(rewards)
    for status in (Status.NO_OPINION, Status.FAILED, Status.DIVERGED):
        metrics[f"{part}/unscored_{status}"] = statuses.count(status) / len(rewards)
    return metrics


class UnscoredLimit:
    """Stops a run in which too many answers have no reward."""

    def __init__(self, max_share: float, *, needs_rewards: bool) -> None:
        """max_share: `rollout.max_unscored_ratio`. needs_rewards: if false, only errors count."""
        self._max_share = max_share
        self._needs_rewards = needs_rewards
        self._shares: dict[int, float] = {}

    def check(self, number: int, groups: Sequence[Sequence[Score]]) -> None:
        """Raises UnscoredError if no answer has a reward, or more than the limit in the last rounds have none. A single
        prompt stops a run only with a limit of 0, and nothing stops it with a limit of 1.

        number: of the round, or the step of the evaluation. A further call with the same number replaces the earlier
        one. groups: the scores of the answers to each prompt.
        """
        scores = [score for group in groups for score in group]
        unscored = [score for score in scores if self._counts(score)]
        self._shares[number] = len(unscored) / len(scores)
        if not unscored or self._max_share == 1:
            return
        recent = sum(share for _, share in sorted(self._shares.copy().items())[-_WINDOW:])  # threads add rounds
        allowed = max(self._max_share * _WINDOW, 1 / len(groups)) if self._max_share else 0.0
        if recent > allowed or (len(unscored) == len(scores) and len(groups) > 1):
            raise UnscoredError(
                f"rollout.max_unscored_ratio={self._max_share:g}",
                f"{len(unscored)} of {len(scores)} answers have no reward. {find_most_common_problem(unscored)}.",
                "Fix this, or set rollout.max_unscored_ratio=1 to skip such answers. Then continue with "
                "training.resume=auto.",
            )

    def _counts(self, score: Score) -> bool:
        return score.is_error or (self._needs_rewards and score.status == Status.NO_OPINION)


def find_most_common_problem(scores: Sequence[Score]) -> str:
    """Returns the most common error of some scores without a reward. Without errors, returns the most common reason."""
    errors = [score for score in scores if score.is_error]
    return Counter(score.problem for score in errors or scores).most_common(1)[0][0]
