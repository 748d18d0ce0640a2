"""Thinned lines keep what a reader looks for."""

import numpy as np
import pytest

from raylm.reports.pages.charts import MAX_POINTS, thin_line


@pytest.mark.parametrize("count", [MAX_POINTS + 1, 2999, 100_000, 100_003])
def test_spikes_dips_gaps_and_both_ends_stay(count: int) -> None:
    random = np.random.default_rng(count)
    steps = np.arange(1, count + 1)
    values = random.normal(2, 0.01, count)
    planted = np.linspace(7, count - 3, 90).astype(int)
    values[planted] = np.tile([9.0, -3.0, np.nan], 30)
    line = thin_line(steps, values)
    points = dict(zip(line.steps, line.values, strict=True))
    assert len(line.steps) <= MAX_POINTS
    assert line.steps == sorted(set(line.steps))
    assert (line.steps[0], line.steps[-1]) == (1, count)
    assert [points[step] for step in steps[planted]] == [9.0, -3.0, None] * 30


def test_smoothing_gets_means_and_not_extremes() -> None:
    values = np.tile([0.0] * 9 + [10.0], 10_000)
    line = thin_line(np.arange(len(values)), values)
    assert set(line.values) == {0, 10}
    assert np.allclose(line.means[:-3], 1, atol=0.05)


def test_a_short_line_is_complete() -> None:
    line = thin_line(np.array([2, 4, 6]), np.array([1.5, np.inf, 0.25]))
    assert (line.steps, line.values, line.means) == ([2, 4, 6], [1.5, None, 0.25], [])


def test_a_run_that_has_diverged_has_only_gaps() -> None:
    line = thin_line(np.arange(5000), np.full(5000, np.nan))
    assert set(line.values) == set(line.means) == {None}
