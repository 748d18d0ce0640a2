"""Formats the table for `raylm optim list` without importing any optimizer."""

from collections.abc import Mapping
from typing import Any

from raylm.config.trainer import STRATEGIES
from raylm.optim.registry import OPTIMIZERS, OptimizerSpec, supports_strategy
from raylm.utils.formatting import align_columns

HEADER = ("name", "state", "decay", "learning rates", "strategies", "LISA", "source")


def list_optimizers() -> list[dict[str, Any]]:
    """Returns a mapping for each optimizer, as printed by `raylm optim list --json`."""
    return [_describe_optimizer(name, spec) for name, spec in OPTIMIZERS.items()]


def format_optimizer_table() -> list[str]:
    """Returns the table as plain text with aligned columns."""
    return align_columns([HEADER, *(format_optimizer_cells(description) for description in list_optimizers())])


def _describe_optimizer(name: str, spec: OptimizerSpec) -> dict[str, Any]:
    return {
        "name": name,
        **{key: getattr(spec, key) for key in ("state", "decay", "learning_rates", "source", "factory", "options")},
        "needs_full_weights": spec.from_full_weight,
        "strategies": [strategy for strategy in STRATEGIES if supports_strategy(name, strategy)],
        "lisa": not (spec.averages or spec.paged),
        "note": spec.note,
    }


def format_optimizer_cells(description: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns one optimizer's table cells, in HEADER order."""
    low, high = description["learning_rates"]
    strategies = "all" if len(description["strategies"]) == len(STRATEGIES) else ", ".join(description["strategies"])
    lisa = "yes" if description["lisa"] else "no"
    return (
        description["name"],
        description["state"],
        description["decay"],
        f"{low:g} to {high:g}",
        strategies,
        lisa,
        description["source"],
    )
