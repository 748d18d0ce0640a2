"""Prepares chart data for charts.js to draw with Plotly."""

import math
from dataclasses import dataclass

import numpy as np

MAX_POINTS = 1500
"""Maximum points per line, about two per pixel in the widest chart."""


@dataclass(frozen=True, slots=True)
class ChartLine:
    """Points of a line. JSON has no NaN, so values that are not finite are None.

    Attributes:
        means: For each point, the mean of the values that it stands for; empty if no point was omitted. Smoothing uses
            them, because the points are the extremes.
    """

    steps: list[int]
    values: list[float | None]
    means: list[float | None]


def thin_line(steps: np.ndarray, values: np.ndarray) -> ChartLine:
    """Downsamples a line to at most MAX_POINTS without losing spikes.

    Each group of neighboring points keeps its minimum, its maximum, and its first value that is not finite. The first
    and the last point stay too.

    Args:
        steps: (n,) int64, ascending.
        values: (n,) float64.
    """
    if len(values) <= MAX_POINTS:
        return ChartLine(steps.tolist(), _round(values), [])
    size = math.ceil(len(values) / ((MAX_POINTS - 2) // 3))
    starts = np.arange(0, len(values), size)
    is_finite = np.isfinite(values)

    def group(array: np.ndarray, padding: float) -> np.ndarray:
        return np.pad(array, (0, -len(array) % size), constant_values=padding).reshape(-1, size)

    minima = starts + group(np.where(is_finite, values, np.inf), np.inf).argmin(axis=1)
    maxima = starts + group(np.where(is_finite, values, -np.inf), -np.inf).argmax(axis=1)
    is_gap = group(~is_finite, False)
    gaps = (starts + is_gap.argmax(axis=1))[is_gap.any(axis=1)]
    kept = np.unique(np.concatenate([[0, len(values) - 1], minima, maxima, gaps]))
    counts = group(is_finite, False).sum(axis=1)
    sums = group(np.where(is_finite, values, 0), 0).sum(axis=1)
    means = np.divide(sums, counts, out=np.full(len(sums), np.nan), where=counts > 0)
    return ChartLine(steps[kept].tolist(), _round(values[kept]), _round(means[kept // size]))


def _round(values: np.ndarray) -> list[float | None]:
    return [float(f"{value:.6g}") if math.isfinite(value) else None for value in values.tolist()]
