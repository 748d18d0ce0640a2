"""Formats lists, counts, settings, times and tables for messages."""

from collections.abc import Sequence
from typing import Any

_MAX_NAMES = 20


def join_names(names: Sequence[str]) -> str:
    """Returns `a, b, c`. Long lists end with `and 5 more`."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def format_count(number: float, noun: str) -> str:
    """Returns a number with a noun: `1 trial`, `2 trials`, `1,156 tokens`, `0.5 GPUs`."""
    amount = f"{number:,}" if isinstance(number, int) else f"{number:g}"
    return f"{amount} {noun}{'' if number == 1 else 's' if noun[-1:] != 'h' else 'es'}"


def format_value(value: Any) -> str:
    """Formats a setting for tables and messages, numbers with four digits."""
    if isinstance(value, float):
        return f"{value:.4g}"
    return "null" if value is None else str(value).replace("True", "true").replace("False", "false")


def format_percent(share: float) -> str:
    """Formats a share of a training's change: `94 %`, or `89.9 %` just below the limit of 90 %."""
    return f"{int(1000 * share) / 10} %" if 0.895 <= share < 0.9 else f"{100 * share:.0f} %"


def format_duration(seconds: float) -> str:
    """Returns a duration as `0:08`, `1:34` or `2:03:04`."""
    minutes, rest = divmod(max(0, int(seconds)), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"


def align_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Returns the rows of a table as lines of text with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
