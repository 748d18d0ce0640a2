"""Counts the traits of tokenized rows (data/templates/traits.py), and finds those that nearly all rows share.

The traits are columns of the tokenized rows, so cached rows have them too. Counts of windows can be added.
"""

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import pyarrow as pa

from raylm.data.templates.traits import ChatTraits
from raylm.models.export.input_profile import InputProfile

MIN_SHARED_RATIO = 0.95
"""Fraction of the rows that counts as nearly all."""
TRAIT_FIELDS = (
    *(pa.field(name, pa.dictionary(pa.int32(), pa.string())) for name in ("system", "tools", "variables")),
    pa.field("prompt_length", pa.int32()),
)
"""Columns of a tokenized row. They are null unless raylm has applied the chat template to it.

system: its digest, after `_DEFAULT` if it is the template's default.
variables: JSON text.
prompt_length: number of tokens before the last assistant turn.
"""
_DEFAULT = "default:"
_VARIABLE = "variable:"
_MIN_KEPT_RATIO = 0.001
"""Values of a smaller fraction of a window's rows are dropped, so that the counts stay small if all rows differ."""


@dataclass(frozen=True, slots=True)
class InputCounts:
    """Counts of used rows. Each row counts with the weight of its dataset.

    total: all rows, also plain text and tokens, whose traits are unknown.
    traits: (column or variable, value) -> rows.
    lengths: `prompt_length` -> rows.
    """

    total: float = 0.0
    traits: Mapping[tuple[str, str], float] = field(default_factory=dict)
    lengths: Mapping[int, float] = field(default_factory=dict)

    def add(self, other: "InputCounts") -> "InputCounts":
        """Returns the sum with the counts of another window."""
        traits = Counter(self.traits) + Counter(other.traits)
        return InputCounts(self.total + other.total, traits, Counter(self.lengths) + Counter(other.lengths))

    def build_profile(self, num_rows: int, *, is_sample: bool) -> InputProfile | None:
        """Returns what nearly all rows share, or None if too few of them are chats. For the arguments, see there."""
        minimum = MIN_SHARED_RATIO * self.total
        if not self.lengths or sum(self.lengths.values()) < minimum:
            return None
        shared = {name: value for (name, value), count in self.traits.items() if count >= minimum}
        system = shared.get("system")
        shortest, longest = np.percentile(
            list(self.lengths), (1, 99), weights=list(self.lengths.values()), method="inverted_cdf"
        )
        return InputProfile(
            num_rows=num_rows,
            is_sample=is_sample,
            system=system and system.removeprefix(_DEFAULT),
            is_default_system=bool(system and system.startswith(_DEFAULT)),
            tools=shared.get("tools"),
            variables={
                name.removeprefix(_VARIABLE): value for name, value in shared.items() if name.startswith(_VARIABLE)
            },
            prompt_tokens=(int(shortest), int(longest)),
        )


def build_trait_columns(traits: ChatTraits | None, prompt_length: int) -> dict[str, str | int | None]:
    """Returns the values of TRAIT_FIELDS for a row."""
    if traits is None:
        return {}
    return {
        "system": _DEFAULT + traits.system if traits.is_default_system else traits.system,
        "tools": traits.tools,
        "variables": json.dumps(traits.variables) if traits.variables else None,
        "prompt_length": prompt_length,
    }


def count_inputs(heads: pa.Table, positions: np.ndarray, weights: np.ndarray) -> InputCounts:
    """Returns the counts of some rows.

    heads: has the columns of TRAIT_FIELDS.
    positions, weights: (rows,) position of each row in `heads`, and the weight of its dataset.
    """
    if not len(positions):
        return InputCounts()
    rows = heads.select([trait.name for trait in TRAIT_FIELDS]).combine_chunks().take(positions)
    total = float(weights.sum())
    minimum = _MIN_KEPT_RATIO * total
    traits: dict[tuple[str, str], float] = {}
    for name in ("system", "tools"):
        traits |= {(name, value): count for value, count in _sum_by_value(rows[name], weights, minimum).items()}
    for variables, count in _sum_by_value(rows["variables"], weights, 0.0).items():
        for name, value in json.loads(variables).items():
            key = (_VARIABLE + name, value)
            traits[key] = traits.get(key, 0.0) + count
    by_length = np.bincount(rows["prompt_length"].fill_null(0).to_numpy(), weights)
    lengths = {length: float(by_length[length]) for length in np.flatnonzero(by_length).tolist() if length}
    return InputCounts(total, {key: count for key, count in traits.items() if count > minimum}, lengths)


def _sum_by_value(column: pa.ChunkedArray, weights: np.ndarray, minimum: float) -> dict[str, float]:
    """Returns the sum of the weights for each value of a dictionary column, if it is above the minimum."""
    array = column.combine_chunks()
    num_values = len(array.dictionary)
    sums = np.bincount(array.indices.fill_null(num_values).to_numpy(), weights)[:num_values]
    kept = np.flatnonzero(sums > minimum)
    return dict(zip(array.dictionary.take(kept).to_pylist(), sums[kept].tolist(), strict=True))
