"""Random prefix trees."""

from collections.abc import Sequence

import numpy as np
from hypothesis import strategies as st

TreeShape = Sequence[tuple[int, int, int]]
"""For each sequence: which earlier sequence it starts from, how many of its tokens it keeps, and how many it adds."""

TREE_SHAPES = st.lists(
    st.tuples(st.integers(0, 9), st.integers(0, 25) | st.just(999), st.just(0) | st.integers(1, 12)),
    min_size=1,
    max_size=9,
)
EVERY_CASE = ((0, 0, 20), (0, 999, 0), (0, 9, 0), (0, 999, 3), (0, 4, 12), (4, 13, 1), (4, 13, 8), (0, 0, 7))
"""A sequence, its copy, its prefix, its continuation, a branch with two more branches, and an unrelated sequence."""


def grow_tree(shape: TreeShape, rng: np.random.Generator) -> list[np.ndarray]:
    """Returns non-empty sequences of ids below 64."""
    sequences: list[np.ndarray] = []
    for parent, num_kept, num_added in shape:
        prefix = sequences[parent % len(sequences)][:num_kept] if sequences else []
        added = rng.integers(1, 64, num_added if len(prefix) else max(1, num_added))
        sequences.append(np.append(prefix, added).astype(np.int32))
    return sequences


def count_distinct_prefixes(sequences: Sequence[np.ndarray]) -> int:
    """Returns the size of the sequences' tree, by its definition."""
    return len({tuple(ids[: end + 1].tolist()) for ids in sequences for end in range(len(ids))})
