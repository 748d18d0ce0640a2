"""Splits off a validation set (`data.eval_ratio`) and subsamples the remaining rows (`data.train_ratio`).

A row is held out if the hash of its opening prompt (data/formats/hashes.py) is in the lowest `eval_ratio` of all hash
values. So all completions of a prompt and all rows of a conversation land on the same side, and stay there in other
runs and as the data grows. The cost: the fraction is only approximate.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import chain
from typing import Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.data.tokenization.table import TokenTable

_AUTO_RATIO = 0.1
_AUTO_ROWS = 1000
"""`eval_ratio=auto` holds out about this many of the first window's rows, unless that's over `_AUTO_RATIO`."""
_NUM_HASHES = 2**64
_FIXED_SHARE = 0.1
"""A prefix of over this share of a dataset's conversations is a fixed instruction, like "Write a poem" or "Hi"."""


@dataclass(frozen=True, slots=True)
class HeldOutRows:
    """The rule that keeps rows out of training.

    Attributes:
        limit: Rows with a lower hash are held out.
        instructions: uint64, the hashes of fixed instructions. A row's first other prefix decides, or all rows with the
            instruction would be on one side.
        ratio: `data.eval_ratio` as a number.
    """

    limit: int
    instructions: np.ndarray
    ratio: float

    def get_hashes(self, table: TokenTable) -> np.ndarray:
        """Returns (n,) uint64: the hash that decides each sequence's side."""
        prefixes, counts = _flatten(table.stored["prefixes"])
        ends = counts.cumsum()
        may_decide = ~np.isin(prefixes, self.instructions)
        may_decide[ends - 1] = True
        candidates = np.flatnonzero(may_decide)
        return np.asarray(prefixes[candidates[np.searchsorted(candidates, ends - counts)]])

    def find(self, table: TokenTable) -> np.ndarray:
        """Returns (n,) bool: True for the sequences of a window that must not be trained on."""
        return self.get_hashes(table) < np.uint64(self.limit)


def select_held_out(
    first: TokenTable,
    ratio: float | Literal["auto"],
    later: Iterable[TokenTable] = (),
    *,
    sample: TokenTable | None = None,
) -> tuple[HeldOutRows, TokenTable]:
    """Returns the rule for all windows, and the rows to evaluate: the held-out rows of the first window that has any.

    If a side would be empty, the limit moves just far enough to give it one prompt. A lone prompt isn't held out.

    Args:
        first: The first window.
        later: The other windows, which are read only while a side is empty.
        sample: The rows in which to look for fixed instructions, if not `first`.
    """
    ratio = resolve_ratio(ratio, len(np.unique(first.rows)))
    rule = HeldOutRows(int(ratio * _NUM_HASHES), _find_fixed_instructions(sample or first, ratio), ratio)
    evaluated = first
    lowest = _NUM_HASHES - 2
    highest = 0
    for table in chain([first], later):
        hashes = rule.get_hashes(table).tolist()
        if lowest >= rule.limit and min(hashes, default=lowest) < lowest:
            lowest = min(hashes)
            evaluated = table
        highest = max([highest, *hashes])
        if lowest < rule.limit <= highest:
            break
    rule = replace(rule, limit=max(lowest + 1, min(rule.limit, highest)) if lowest < highest else 0)
    return rule, evaluated.take(rule.find(evaluated))


def resolve_ratio(ratio: float | Literal["auto"], num_rows: float) -> float:
    """Returns `eval_ratio` as a number. `auto` keeps one digit, so a few rows more or fewer rarely change the split."""
    if ratio != "auto":
        return ratio
    return float(f"{min(_AUTO_RATIO, _AUTO_ROWS / max(1, num_rows)):.1g}")


def select_part(table: TokenTable, ratio: float, *, seed: int) -> np.ndarray:
    """Returns an (n,) bool mask over a window's sequences that selects `ratio` of each dataset's rows.

    The rows get a random order that does not depend on `ratio`, so a smaller part is contained in a larger one. Copies
    of a row are selected independently, as they would be in a smaller collection of the same data.
    """
    is_selected = np.zeros(len(table.rows), bool)
    rows_before = table.weights.rows_before
    for source in np.unique(table.weights.sources):
        is_in_source = table.weights.sources == source
        rows, row_of_sequence = np.unique(table.rows[is_in_source], return_inverse=True)
        rng = np.random.default_rng([seed, source, 3, 0 if rows_before is None else rows_before[source]])
        count = int(ratio * len(rows) + rng.random())  # a small dataset may have only one row in each window
        is_selected[is_in_source] = (rng.permutation(len(rows)) < count)[row_of_sequence]
    return is_selected


def _find_fixed_instructions(table: TokenTable, ratio: float) -> np.ndarray:
    """Returns the hashes of the prefixes that are too frequent in their dataset to be held out as a whole."""
    first_sequences = np.unique(table.rows, return_index=True)[1]
    sources = table.weights.sources[first_sequences]
    instructions = [np.zeros(0, np.uint64)]
    for source in np.unique(sources):
        prefixes, counts = _flatten(table.stored["prefixes"].take(first_sequences[sources == source]))
        # Only rows that no other row continues are counted, so that one long conversation doesn't look frequent.
        whole_rows = counts.cumsum() - 1
        is_counted = ~np.isin(prefixes[whole_rows], np.delete(prefixes, whole_rows))
        hashes, frequencies = np.unique(prefixes[np.repeat(is_counted, counts)], return_counts=True)
        instructions.append(hashes[frequencies > max(1, max(ratio, _FIXED_SHARE) * is_counted.sum())])
    return np.concatenate(instructions)


def _flatten(lists: pa.ChunkedArray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the uint64 values of all lists, and each list's length."""
    return np.asarray(pc.list_flatten(lists), np.uint64), np.asarray(pc.list_value_length(lists), np.int64)
