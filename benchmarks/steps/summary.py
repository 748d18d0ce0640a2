"""Turns a case's measurements into the rows of its result."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from benchmarks.rounds import Step

RAYLM = "raylm"
FASTEST = "the fastest peer"


@dataclass
class Measurements:
    """One side of a case: how it describes itself, and its steps, starting with the warm-up."""

    setup: dict[str, Any]
    steps: list[Step] = field(default_factory=list)

    def sum_rounds(self, quantity: str, steps_per_round: int) -> list[float]:
        """Returns a quantity's total in each round."""
        values = [step[quantity] for step in self.steps[1:]]
        return [sum(values[start : start + steps_per_round]) for start in range(0, len(values), steps_per_round)]


def list_seconds(sides: Mapping[str, Measurements], steps_per_round: int) -> dict[str, list[float]]:
    """Returns each side's seconds in each round, and the fastest peer's once more."""
    seconds = {name: side.sum_rounds("seconds", steps_per_round) for name, side in sides.items()}
    peers = [rounds for name, rounds in seconds.items() if name != RAYLM]
    return {**seconds, FASTEST: min(peers, key=lambda rounds: compute_median_ratio(rounds, seconds[RAYLM]))}


def summarize_sides(sides: Mapping[str, Measurements], steps_per_round: int) -> dict[str, dict[str, object]]:
    """Returns a row for each side. Rounds have different rows, so ratios are taken within a round."""
    seconds = list_seconds(sides, steps_per_round)
    ours = sides[RAYLM].setup
    rows: dict[str, dict[str, object]] = {}
    for name, side in sides.items():
        flops_per_second = compute_median_ratio(side.sum_rounds("flops", steps_per_round), seconds[name])
        is_comparable = side.setup["precision"] == ours["precision"]
        rows[name] = {
            "seconds": median(seconds[name]),
            "raylm's speed": compute_median_ratio(seconds[name], seconds[RAYLM]),
            "computed tokens": round(median(side.sum_rounds("tokens", steps_per_round))),
            "share of peak": f"{flops_per_second / ours['peak_flops']:.0%}" if is_comparable else None,
            "first loss": side.steps[0]["loss"],
            "differences": "" if name == RAYLM else "; ".join(list_differences(side, sides[RAYLM])),
        }
    return rows


def compute_median_ratio(numerators: Sequence[float], denominators: Sequence[float]) -> float:
    """Returns the median of the rounds' ratios."""
    return median(above / below for above, below in zip(numerators, denominators, strict=True))


def list_differences(peer: Measurements, ours: Measurements) -> list[str]:
    """Returns the ways in which a peer's step isn't the same computation as raylm's."""
    differences = []
    if peer.setup["leaks"] and any(step["shares_passes"] for step in peer.steps[1:]):
        differences.append("attention or state leaks between packed rows")
    if peer.setup["precision"] != ours.setup["precision"]:
        differences.append(f"computes in {peer.setup['precision']}, while raylm chose {ours.setup['precision']}")
    if not peer.setup["has_master_weights"]:
        differences.append("no fp32 master weights")
    if peer.setup["threads"] != ours.setup["threads"]:
        differences.append(f"threads: {peer.setup['threads']}, while raylm has {ours.setup['threads']}")
    if [step["labels"] for step in peer.steps] != [step["labels"] for step in ours.steps]:
        differences.append("trains earlier turns without their thinking block")
    return differences
