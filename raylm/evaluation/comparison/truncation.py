"""Finds the rows whose grade is unknown, and settles them in either model's favor.

Every answer is graded as it stands. But one that ran out of tokens may have ended differently, and a missing judgment
or a failed reward could go either way, so a verdict has to hold however those rows turn out.
"""

import re
from collections.abc import Sequence

from raylm.evaluation.comparison.item_scores import assume_all_found, assume_none_found
from raylm.evaluation.comparison.statistics import METRICS, Difference, Metric, count_groups
from raylm.evaluation.results import RowResult, is_counted
from raylm.inference.backends.protocol import Completion

TRUNCATED = "truncated"
"""The note on every answer that was cut off."""
NO_JUDGMENT = "without a judgment"
"""The note on a new answer whose pair got no verdict from the judge."""
FAILED_REWARD = "with a failed reward"
"""The `error_kind` of an answer whose reward raised an error or isn't finite."""
_MAX_TIED_PERCENT = 5
_MIN_REPEATED_CHARS = 32
_ITEM_NUMBER = re.compile(r"(?m)^([#* ]*(?:[^\W\d]+ ?)?)\d+(?=[:.)](?!\d)|\Z)")
"""Base models often number their repeats, as in "Example 7:". Other numbers may be a calculation's progress."""


def is_unfinished(completion: Completion) -> bool:
    """Returns whether a completion was cut off, unless it loops: its last quarter repeats earlier text."""
    text = _ITEM_NUMBER.sub(r"\1", completion.parsed.answer or completion.parsed.text)
    ending = text[-max(len(text) // 4, _MIN_REPEATED_CHARS) :]
    return completion.finish_reason == "length" and not (text and ending in text[:-1])


def fill_failed_rewards(models: Sequence[Sequence[RowResult]]) -> list[list[RowResult]]:
    """Returns each model's counted rows. A failed reward stands as the lowest, since bad answers usually cause it."""
    low, _ = _find_range(METRICS["reward"], [line for lines in models for line in lines if "reward" in line])
    counted = [filter(is_counted, lines) for lines in models]
    return [[{**line, "reward": low} if "error" in line else line for line in lines] for lines in counted]


def list_unknown(metric: Metric, old: Sequence[RowResult], new: Sequence[RowResult]) -> list[int]:
    """Returns the positions of the rows on which the difference between two models is unknown."""
    positions = []
    for position, (before, after) in enumerate(zip(old, new, strict=True)):
        is_unknown = [metric.value in line.get("unknown", ()) for line in (before, after)]
        is_tie = all(is_unknown) and before.get("text") and before.get("text") == after.get("text")
        if any(is_unknown) and not is_tie:
            positions.append(position)
    return positions


def list_tied(metric: Metric, old: Sequence[RowResult], new: Sequence[RowResult]) -> list[int]:
    """Returns the positions of the unknown rows that `--fail-if worse` counts as ties, since both were cut off."""
    unknown = list_unknown(metric, old, new)
    both = [row for row in unknown if all(TRUNCATED in lines[row].get("notes", ()) for lines in (old, new))]
    return both[: len(new) * _MAX_TIED_PERCENT // 100]


def settle_unknown(
    metric: Metric, favored: Sequence[RowResult], other: Sequence[RowResult], tied: Sequence[int] = ()
) -> tuple[list[RowResult], list[RowResult]]:
    """Returns two models' results if every unknown row went the first one's way, apart from the `tied` ones."""
    low, high = _find_range(metric, [*favored, *other])
    if not metric.higher_is_better:
        low, high = high, low
    best = [line.copy() for line in favored]
    worst = [line.copy() for line in other]
    for row in list_unknown(metric, favored, other):
        highest = best[row].get("best_scores", {}).get(metric.value, high)
        for line, score, assume in ((best[row], highest, assume_all_found), (worst[row], low, assume_none_found)):
            if metric.value in line.get("unknown", ()):
                line[metric.value] = assume(line["item_counts"]) if metric.item_score else score
    for row in tied:
        best[row][metric.value] = worst[row][metric.value]
    return best, worst


def compute_max_drop(metric: Metric, change: Difference, old: Sequence[RowResult], new: Sequence[RowResult]) -> float:
    """Returns how much worse the new model could be.

    A t interval shrinks to nothing if the rewards or chrF scores tie. But a failure that n questions don't show could
    still affect 3 / n of all questions (the rule of three).
    """
    if not metric.higher_is_better:
        return change.high
    low, high = _find_range(metric, [*old, *new])
    unseen = 0 if metric.is_accuracy else 3 / count_groups(new) * (high - low)
    return max(-change.low, unseen - change.value)


def _find_range(metric: Metric, lines: Sequence[RowResult]) -> tuple[float, float]:
    """Rewards have no fixed scale, so this goes by the ones that were given. If they're all equal, any could differ."""
    if metric.value != "reward":
        return 0, 1 if metric.is_accuracy else metric.high
    low = min((line["reward"] for line in lines), default=0)
    high = max((line["reward"] for line in lines), default=0)
    return (low, high) if low < high else (low - 1, high + 1)
