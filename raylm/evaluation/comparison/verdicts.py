"""Decides a comparison's verdict, and tracks the rows without a score."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from raylm.errors import join_names
from raylm.evaluation.comparison.statistics import MIN_ROWS, SIGNIFICANCE
from raylm.utils.formatting import format_count

Verdict = Literal["better", "worse", "within noise", "cannot tell", "may be guessing"]


@dataclass(frozen=True, slots=True)
class UnusedRows:
    """Rows without a result.

    Attributes:
        kind: The kind of their error.
        ids: Their positions in the input, from 0.
        problem: The error of the first row.
    """

    kind: str
    ids: list[int]
    problem: str

    def __str__(self) -> str:
        ids = join_names([str(row) for row in self.ids])
        return f"{format_count(len(self.ids), 'row')} not scored, {self.kind} (id {ids}): {self.problem}"


def decide_verdict(p_value: float, *, is_better: bool, num_groups: int, num_tests: int = 1) -> Verdict:
    """Returns the verdict on a difference. `p_value` must already be corrected for `num_tests` comparisons.

    It's only `within noise` if the comparison could have detected a regression.
    """
    if num_groups < MIN_ROWS:
        return "cannot tell"
    if p_value < SIGNIFICANCE:
        return "better" if is_better else "worse"
    smallest_p_value = 2 * 0.5**num_groups * num_tests  # if all groups had become worse
    return "within noise" if smallest_p_value < SIGNIFICANCE else "cannot tell"


def group_unused(lines: Iterable[Mapping[str, Any]]) -> list[UnusedRows]:
    """Groups the results that have an `error` by their `error_kind`."""
    groups: dict[str, list[Mapping[str, Any]]] = defaultdict(list)
    for line in lines:
        if "error" in line:
            groups[line["error_kind"]].append(line)
    return [UnusedRows(kind, [line["id"] for line in group], group[0]["error"]) for kind, group in groups.items()]
