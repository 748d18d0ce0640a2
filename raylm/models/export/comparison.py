"""Compares log-probabilities against a verify.json (probe.py).

Here, the "fine-tuning update" is the difference between the trained and base models' log-probabilities.

16-bit arithmetic adds random noise to log-probabilities, and each export measures how much. Wrong weights shift them
further, or along the fine-tuning update. That shift accumulates over tokens, so it's detectable below the noise level.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from raylm.models.export.probe import MIN_KEPT_RATIO, Probe

Verdict = Literal["yes", "no", "cannot tell"]

SAME_ROUNDINGS = 2.5
"""Distance up to which a 16-bit engine gives the same log-probabilities, in multiples of `Probe.rounding`."""
_EXACT = 5e-4
"""Distance in nats that another order of operations in fp32 can cause."""
_MIN_CHANGE = 1e-3
"""Distance in nats below which a change has no measurable direction."""
_MAX_RELATIVE_DISTANCE = 0.25
"""Distance, as a fraction of the fine-tuning update, above which another run could be as near."""
_MAX_KERNEL_ERROR = 0.1
"""Distance, as a fraction of the fine-tuning update, that an inexact kernel for quantized weights may have caused. INT8
on a CPU without VNNI was five times as far from its files as they were from the trainer."""
_MIN_ROUNDING = 0.004
"""Lower limit for `Probe.rounding`, which is only an estimate of what an engine does."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """Whether log-probabilities match the expected weights.

    Attributes:
        difference: Root mean square of the differences in nats. None if nothing was compared.
        text: The reason for the verdict.
    """

    verdict: Verdict
    difference: float | None
    text: str


@dataclass(frozen=True, slots=True)
class FractionEstimate:
    """A fraction of the fine-tuning update (1 is all of it), and its standard error."""

    value: float
    error: float


@dataclass(frozen=True, slots=True)
class _Limits:
    """Thresholds up to which log-probabilities are the same (`same_`), and above which they are from other weights
    (`other_`). Distances are in nats, and fractions are relative to the fine-tuning update."""

    same_distance: float
    other_distance: float
    same_fraction: float
    other_fraction: float


def compute_rms_distance(first: Sequence[float], second: Sequence[float]) -> float:
    """Returns the root mean square of the differences between log-probabilities, in nats."""
    return float(np.sqrt(np.mean(np.subtract(first, second) ** 2)))


def measure_change_fraction(
    probe: Probe, log_probs: Sequence[float], origin: Sequence[float]
) -> FractionEstimate | None:
    """Returns how far `log_probs` are from `origin` in the direction of the fine-tuning update, by least squares.

    Returns None if training did not change the probe's log-probabilities. Tokens that prompts have in common,
    such as a system prompt, count once.
    """
    prefixes = [tuple(ids[:end]) for ids in probe.prompts for end in range(2, len(ids) + 1)]
    if not prefixes or compute_rms_distance(probe.trained, probe.base) < _MIN_CHANGE:
        return None
    distinct = list({prefix: index for index, prefix in enumerate(prefixes)}.values())
    change = np.subtract(probe.trained, probe.base)[distinct]
    moved = np.subtract(log_probs, origin)[distinct]
    fraction = moved @ change / (change @ change)
    error = np.linalg.norm((moved - fraction * change) * change) / (change @ change)
    return FractionEstimate(float(fraction), float(error))


def is_within_rounding(probe: Probe, first: Sequence[float], second: Sequence[float]) -> bool:
    """Returns whether 16-bit weights or arithmetic can explain the distance between log-probabilities."""
    return compute_rms_distance(first, second) <= _compute_limits(probe, is_fp32=False).other_distance


def compare_with_files(
    probe: Probe, log_probs: Sequence[float], expected: Sequence[float], *, is_fp32: bool
) -> Comparison:
    """Decides whether an engine's log-probabilities match a folder's.

    Args:
        expected: `probe.written`, or `probe.base` for an adapter's base model.
        is_fp32: Whether the engine computes in fp32.
    """
    difference = compute_rms_distance(log_probs, expected)
    if not np.isfinite(difference):
        return Comparison("no", None, "the log-probabilities are not finite")
    limits = _compute_limits(probe, is_fp32=is_fp32)
    offset = measure_change_fraction(probe, log_probs, expected) or FractionEstimate(0.0, 0.0)
    text = f"the log-probabilities differ by {difference:.2g} nats"
    if abs(offset.value) > max(limits.other_fraction, 4 * offset.error):
        side = "less" if offset.value < 0 else "more"
        return Comparison(
            "no", difference, f"{text}, and have {abs(offset.value):.0%} {side} of the fine-tuning update"
        )
    if difference > limits.other_distance:
        return Comparison("no", difference, f"{text}, more than rounding explains")
    if difference > limits.same_distance or abs(offset.value) > max(limits.same_fraction, 3 * offset.error):
        return Comparison("cannot tell", difference, f"{text}, which could be rounding or similar weights")
    return Comparison("yes", difference, f"the log-probabilities agree within {difference:.2g} nats")


def compare_with_trainer(probe: Probe, log_probs: Sequence[float], *, is_fp32: bool) -> Comparison:
    """Decides whether log-probabilities come from the trained model. The engine must have loaded the probe's files, the
    files must preserve the fine-tuning update, and the update must be large enough to detect.

    If the run continued an adapter, the same must hold for the update since then.
    """
    comparison = _compare_with_change(probe, log_probs, is_fp32=is_fp32)
    if comparison.verdict == "no" or not probe.start:
        return comparison
    since_start = _compare_with_change(replace(probe, base=probe.start), log_probs, is_fp32=is_fp32)
    return comparison if since_start.verdict == "yes" else since_start


def _compare_with_change(probe: Probe, log_probs: Sequence[float], *, is_fp32: bool) -> Comparison:
    """Makes the comparison of `compare_with_trainer` for the change since `probe.base`."""
    comparison = compare_with_files(probe, log_probs, probe.written, is_fp32=is_fp32)
    difference = comparison.difference
    if comparison.verdict == "no" or difference is None:
        return comparison
    fraction = measure_change_fraction(probe, log_probs, probe.base)
    if fraction and fraction.value < min(0.5, 1 - 2 * fraction.error):
        return Comparison("no", difference, "the log-probabilities are closer to the start of training than its end")
    if probe.kept_ratio is not None and probe.kept_ratio < MIN_KEPT_RATIO:
        text = f"the exported files keep only {probe.kept_ratio:.0%} of the fine-tuning update"
        if not probe.is_quantized:
            return Comparison("no", difference, f"{text}. Set export.dtype=auto")
        # Quantization adds noise.
        is_certain = fraction is not None and probe.kept_ratio + 2 * fraction.error < MIN_KEPT_RATIO
        return Comparison("no" if is_certain else "cannot tell", difference, f"{text}. Choose a more precise type")
    if not probe.is_quantized and not is_within_rounding(probe, probe.written, probe.trained):
        return Comparison("no", difference, "the export's log-probabilities differ from the trainer's")
    if fraction is None:
        return Comparison("cannot tell", difference, "training did not change the probe's log-probabilities")
    if probe.kept_ratio is None:
        return Comparison("cannot tell", difference, "rounding in the exported files hides the fine-tuning update")
    change = compute_rms_distance(probe.trained, probe.base)
    if difference > _MAX_RELATIVE_DISTANCE * change:
        text = f"the server's rounding error is {difference:.2g} nats, and the fine-tuning update is only {change:.2g}"
        return Comparison("cannot tell", difference, text)
    return comparison


def _compute_limits(probe: Probe, *, is_fp32: bool) -> _Limits:
    rounding = max(probe.rounding, _MIN_ROUNDING)
    if probe.is_quantized:  # kernels round activations in different ways, or not at all
        quantization = compute_rms_distance(probe.written, probe.trained)
        kernel_error = _MAX_KERNEL_ERROR * compute_rms_distance(probe.trained, probe.base)
        other_distance = max(6 * rounding, 2 * quantization, kernel_error)
    elif is_fp32:  # GPUs may multiply fp32 with the precision of fp16
        return _Limits(_EXACT, rounding / 2, 0.01, 0.02)
    else:
        other_distance = 6 * rounding
    # Rounding and training both act most on the same tokens, so a part of the noise points along the change.
    noise_fraction = rounding / max(compute_rms_distance(probe.trained, probe.base), _MIN_CHANGE)
    return _Limits(SAME_ROUNDINGS * rounding, other_distance, max(0.03, noise_fraction / 2), max(0.25, noise_fraction))
