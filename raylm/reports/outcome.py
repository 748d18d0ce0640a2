"""Describes what a run changed, for its closing summary.

It's all read from metrics.jsonl, so a resumed run's summary covers its earlier attempts too. The thresholds only choose
a sentence. For a significance test, there's `raylm evaluate`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median

from raylm.runs.metrics import JsonLine

_METRICS = {"loss": "loss", "margin": "rewards/margins", "reward": "reward"}
_SMALL_CHANGE_RATIO = 0.02
_REBOUND_RATIO = 0.05
_MIN_REBOUND = 0.01
"""A loss near zero can double without meaning anything."""
_MAX_WASTED_RATIO = 0.9
_MIN_AVERAGED_STEPS = 5
_MIN_TREND_STEPS = 50
"""In a shorter run, a worse training metric may only mean that the last batches were harder."""
_MIN_CLIMB_STEPS = 20
_CLIMB_RATIO = 0.2
_MIN_CLIMB = 0.1
_CLIMB_DEVIATIONS = 6
"""How far a climb must exceed the batch noise. It's high because the low point is the luckiest of many."""
_MAX_COMPARED_SPANS = 100


@dataclass(frozen=True, slots=True)
class _Change:
    """A metric early and late in a run.

    Attributes:
        is_noisy: Whether the values come from just a few training batches.
    """

    before: float
    after: float
    is_noisy: bool = False


def describe_outcome(
    lines: Sequence[JsonLine], step: int, *, is_complete: bool = True, first_eval_step: int = 0
) -> dict[str, str]:
    """Returns a line of text for each of the run's `loss`, `margin` and `reward`, and a `note` if they look wrong.
    A note that the loss ended far above its low point comes first.

    Args:
        lines: The lines of metrics.jsonl.
        step: The exported step, or else the last one. Later steps aren't part of the model, so they're left out.
        is_complete: False for an interrupted run, which is too early to judge.
        first_eval_step: Evaluations before this step are left out, since they used another validation set.
    """
    lines = [
        {name: value for name, value in line.items() if line["step"] >= first_eval_step or not name.startswith("eval/")}
        for line in lines
        if line["step"] <= step
    ]
    goal = "loss"
    if _select(lines, "train/reward"):
        ignored = {"eval/loss"}  # online, it's just the negated reward
        if not _select(lines, "train/teacher_agrees"):  # distillation only monitors its rewards
            goal = "reward"
            ignored.add("train/loss")  # the rollouts keep changing, so it doesn't show progress
        lines = [{name: value for name, value in line.items() if name not in ignored} for line in lines]
    outcome = {label: _describe_metric(lines, metric) for label, metric in _METRICS.items()}
    if is_complete:
        symptom = _describe_lack_of_progress(lines, goal)
        if rise := describe_loss_rise(_select(lines, "train/loss"), _select(lines, "eval/loss")):
            outcome = {"note": rise, **outcome}
        cause = rise
        if goal == "reward" and (symptom or _average(lines, "train/frac_reward_zero_std") > _MAX_WASTED_RATIO):
            cause = describe_wasted_rollouts(lines, min_ratio=_MAX_WASTED_RATIO)
        outcome["note"] = cause or symptom
    return {label: text for label, text in outcome.items() if text}


def describe_loss_rise(training: Mapping[int, float], validation: Mapping[int, float]) -> str:
    """Returns a sentence if a loss ended far above its low point, else "". The arguments map steps to losses."""
    return _describe_climb(training) or _describe_rebound(validation)


def count_averaged_steps(num_steps: int) -> int:
    """Returns how many logged steps to average a training metric over: a tenth, or up to half in a short run."""
    return min(num_steps // 2, max(_MIN_AVERAGED_STEPS, num_steps // 10))


def _describe_metric(lines: Sequence[JsonLine], metric: str) -> str:
    validation = _select(lines, f"eval/{metric}")
    training = _select(lines, f"train/{metric}")
    if change := _compare_validation(validation):
        return f"{change.before:.4g} → {change.after:.4g} (validation, steps 0 and {max(validation)})"
    parts = []
    if training:  # no arrow, because the first steps had other rows
        parts.append(_describe_latest(training, "training", count_averaged_steps(len(training)) or 1))
    if validation:
        parts.append(_describe_latest(validation, "validation", 1))
    return "; ".join(parts)


def _describe_latest(values: dict[int, float], source: str, num_steps: int) -> str:
    steps = sorted(values)[-num_steps:]
    span = f"mean over steps {steps[0]}-{steps[-1]}" if num_steps > 1 else f"step {steps[0]}"
    return f"{fmean(values[step] for step in steps):.4g} ({source}, {span})"


def _compare_validation(values: dict[int, float]) -> _Change | None:
    """Returns None without a value from before training: most of the change usually precedes the next evaluation."""
    if 0 not in values or len(values) == 1:
        return None
    return _Change(values[0], values[max(values)])


def _compare_training(values: dict[int, float]) -> _Change | None:
    """Compares the means over the first and last logged steps."""
    steps = sorted(values)
    count = count_averaged_steps(len(steps))
    if not count:
        return None
    return _Change(
        before=fmean(values[step] for step in steps[:count]),
        after=fmean(values[step] for step in steps[-count:]),
        is_noisy=len(steps) < _MIN_TREND_STEPS,
    )


def describe_wasted_rollouts(lines: Sequence[JsonLine], *, min_ratio: float) -> str:
    """Returns advice if more than `min_ratio` of the rollouts in these metrics were cut off or tied, else ""."""
    truncated_ratio = _average(lines, "train/completions/clipped_ratio")
    tied_ratio = _average(lines, "train/frac_reward_zero_std")
    if truncated_ratio > min_ratio:  # first, because rollouts without an answer also tie
        return (
            f"{truncated_ratio:.0%} of the rollouts were cut off. If the model needs to finish its answers, raise "
            "rollout.max_tokens."
        )
    if tied_ratio > min_ratio:
        return (
            f"In {tied_ratio:.0%} of the groups, all rollouts got the same reward, which teaches nothing: try a reward "
            "with partial credit, or prompts that the model solves only some of the time."
        )
    return ""


def _average(lines: Sequence[JsonLine], metric: str) -> float:
    return fmean(_select(lines, metric).values() or [0])


def _describe_climb(losses: Mapping[int, float]) -> str:
    """Compares medians over spans of steps, which a few hard batches can't move."""
    steps = [step for step in sorted(losses) if math.isfinite(losses[step])]
    if len(steps) < _MIN_CLIMB_STEPS:
        return ""
    values = [losses[step] for step in steps]
    count = count_averaged_steps(len(steps))
    starts = range(0, len(steps) - count, math.ceil(len(steps) / _MAX_COMPARED_SPANS))
    lowest, start = min((median(values[start : start + count]), start) for start in starts)
    last = median(values[-count:])
    noise = fmean(abs(after - before) for before, after in pairwise(values[start:])) / math.sqrt(count)
    if last - lowest <= max(_MIN_CLIMB, _CLIMB_RATIO * abs(lowest), _CLIMB_DEVIATIONS * noise):
        return ""
    return (
        f"The training loss was {lowest:.4g} around step {steps[start + count // 2]}, but ended at {last:.4g}, so "
        "the model may be damaged: try a lower learning_rate, or precision=fp32."
    )


def _describe_rebound(losses: Mapping[int, float]) -> str:
    best_step = min(losses, key=losses.__getitem__, default=0)
    if not best_step:
        return ""
    lowest = losses[best_step]
    if losses[max(losses)] - lowest > max(_MIN_REBOUND, _REBOUND_RATIO * lowest):
        return (
            f"The validation loss rose again after reaching {lowest:.4g} at step {best_step}, a sign of overfitting: "
            "try fewer epochs or more data."
        )
    return ""


def _describe_lack_of_progress(lines: Sequence[JsonLine], goal: str) -> str:
    change = _compare_validation(_select(lines, f"eval/{goal}")) or _compare_training(_select(lines, f"train/{goal}"))
    if change is None:
        return ""
    if math.isclose(change.before, change.after, rel_tol=_SMALL_CHANGE_RATIO):
        return f"The {goal} hardly moved: try more steps or a higher learning_rate."
    is_worse = change.after < change.before if goal == "reward" else change.after > change.before
    if is_worse and not change.is_noisy:
        return f"The {goal} got worse: try a lower learning_rate or fewer epochs."
    return ""


def _select(lines: Sequence[JsonLine], name: str) -> dict[int, float]:
    """Returns a metric's value at each step that logged it."""
    return {line["step"]: line[name] for line in lines if name in line}
