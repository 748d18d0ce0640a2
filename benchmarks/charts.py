"""Draws the SVG dot plots in the docs. They have their own background, so they're readable on dark pages too."""

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape
from typing import Literal

ROW_HEIGHT = 20
BLUE = "#0969da"
GRAY = "#57606a"
GRID = "#d0d7de"

Outcome = Literal["better", "worse", "too close to call"]
_COLORS: dict[Outcome, str] = {"better": BLUE, "worse": "#bc4c00", "too close to call": GRAY}
_TOP = 72
_QUANTITY_LEFT = 280
_PLOT_LEFT = 580
_PLOT_WIDTH = 260
_WIDTH = _PLOT_LEFT + _PLOT_WIDTH + 70
_TIMES = "\u00d7"


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """A row of the benchmark page's chart.

    Attributes:
        title: What is compared. Neighboring rows with the same title form a group.
        advantages: How many times better raylm was in each round. Below 1, it was worse.
    """

    title: str
    quantity: str
    advantages: Sequence[float]
    outcome: Outcome


def open_chart(width: int, height: int) -> Iterator[str]:
    """Yields a chart's opening tag and its background."""
    yield f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
    yield '  font-family="sans-serif" font-size="12" text-anchor="middle" fill="#1f2328">'
    yield '<rect width="100%" height="100%" rx="6" fill="#fff"/>'


def draw_stripe(y: int, width: int) -> str:
    """Returns the shading behind the row that is centered on `y`."""
    return f'<path d="M8 {y}H{width - 8}" stroke="#f3f5f7" stroke-width="{ROW_HEIGHT}"/>'


def draw_comparisons(rows: Sequence[Comparison]) -> Iterator[str]:
    """Yields the lines of a chart with each row's median and range on a log scale, where right is better."""
    yield from open_chart(_WIDTH, _TOP + (len(rows) + 1) * ROW_HEIGHT)
    titles = list(dict.fromkeys(row.title for row in rows))
    for number, row in enumerate(rows):
        y = _TOP + number * ROW_HEIGHT
        if titles.index(row.title) % 2 == 0:
            yield draw_stripe(y, _WIDTH)
        if number == 0 or row.title != rows[number - 1].title:
            yield f'<text x="16" y="{y + 4}" text-anchor="start">{escape(row.title)}</text>'
        yield f'<text x="{_QUANTITY_LEFT}" y="{y + 4}" text-anchor="start" fill="{GRAY}">{escape(row.quantity)}</text>'
    yield f'<g transform="translate({_PLOT_LEFT} {_TOP})">'
    yield from _draw_advantages(rows)
    yield "</g>"
    yield "</svg>"


def _draw_advantages(rows: Sequence[Comparison]) -> Iterator[str]:
    """The axis is symmetric, so that a loss looks as large as an equal gain."""
    doublings = math.ceil(max(abs(math.log2(advantage)) for row in rows for advantage in row.advantages))
    bottom = len(rows) * ROW_HEIGHT

    def place(advantage: float) -> float:
        return round((1 + math.log2(advantage) / doublings) * _PLOT_WIDTH / 2, 1)

    yield f'<text x="{place(1)}" y="-44" font-weight="bold">raylm\'s advantage on CPUs (log scale)</text>'
    yield f'<text x="{place(1) - 10}" y="-20" text-anchor="end" fill="{_COLORS["worse"]}">&#8592; worse</text>'
    yield f'<text x="{place(1) + 10}" y="-20" text-anchor="start" fill="{_COLORS["better"]}">better &#8594;</text>'
    for power in range(-doublings, doublings + 1):
        tick = 2.0**power
        yield f'<path d="M{place(tick)} -10v{bottom}" stroke="{GRID if power else GRAY}"/>'
        yield f'<text x="{place(tick)}" y="{bottom + 6}">{tick:g}{_TIMES}</text>'
    for number, row in enumerate(rows):
        y = number * ROW_HEIGHT
        color = _COLORS[row.outcome]
        median = statistics.median(row.advantages)
        left = place(min(row.advantages))
        right = place(max(row.advantages))
        yield f'<path d="M{left} {y}H{right}" stroke="{color}" stroke-width="2"/>'
        yield f'<circle cx="{place(median)}" cy="{y}" r="4" fill="{color}"/>'
        yield f'<text x="{_PLOT_WIDTH + 54}" y="{y + 4}" text-anchor="end" fill="{color}">{median:.2f}{_TIMES}</text>'
