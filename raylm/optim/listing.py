"""The table of optimizers as text, for `raylm optim list`. Imports no optimizer."""

from collections.abc import Mapping
from typing import Any

from raylm.config.trainer import STRATEGIES
from raylm.optim.registry import OPTIMIZERS, OptimizerSpec, supports_strategy
from raylm.utils.formatting import align_columns

HEADER = ("name", "state", "decay", "learning rates", "strategies", "LISA", "source")


def list_optimizers() -> list[dict[str, Any]]:
    """Returns a mapping for each optimizer, as printed by `raylm optim list --json`."""
    return [_facts(name, row) for name, row in OPTIMIZERS.items()]


def format_optimizer_table() -> list[str]:
    """Returns the table as plain text with aligned columns."""
    return align_columns([HEADER, *(format_optimizer_cells(facts) for facts in list_optimizers())])


def _facts(name: str, row: OptimizerSpec) -> dict[str, Any]:
    return {
        "name": name,
        **{key: getattr(row, key) for key in ("state", "decay", "learning_rates", "source", "factory", "options")},
        "needs_full_weights": row.from_full_weight,
        "strategies": [strategy for strategy in STRATEGIES if supports_strategy(name, strategy)],
        "lisa": not (row.averages or row.paged),
        "note": row.note,
    }


def format_optimizer_cells(facts: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the cells of a row of the table, in the order of HEADER."""
    low, high = facts["learning_rates"]
    strategies = "all" if len(facts["strategies"]) == len(STRATEGIES) else ", ".join(facts["strategies"])
    lisa = "yes" if facts["lisa"] else "no"
    return (facts["name"], facts["state"], facts["decay"], f"{low:g} to {high:g}", strategies, lisa, facts["source"])
