import numpy as np
from hypothesis import given

from raylm.data.tokenization.prefix_tree import build_prefix_tree, count_tree_tokens
from tests.data.trees import TREE_SHAPES, TreeShape, count_distinct_prefixes, grow_tree


def test_a_branch_attends_to_its_whole_sequence() -> None:
    sequences = [np.array(ids) for ids in ([5, 6, 7, 2], [9], [5, 6], [5, 6, 7, 3, 4], [9])]
    tree = build_prefix_tree(sequences)
    assert np.concatenate(sequences)[tree.computed].tolist() == [5, 6, 7, 2, 3, 4, 9]
    assert tree.branch_lengths.tolist() == [2, 2, 2, 1]
    assert [path.tolist() for path in tree.paths] == [[0, 1], [0, 1, 2, 3], [0, 1, 2, 4, 5], [6]]


@given(TREE_SHAPES)
def test_each_distinct_prefix_is_computed_once(shape: TreeShape) -> None:
    sequences = [ids * 128 for ids in grow_tree(shape, np.random.default_rng(0))]  # many ids have the same first byte
    tree = build_prefix_tree(sequences)
    prefixes = [ids[: end + 1].tolist() for ids in sequences for end in range(len(ids))]
    assert [prefixes[index] for index in tree.computed[tree.sources]] == prefixes
    assert len(tree.computed) == count_tree_tokens(sequences) == count_distinct_prefixes(sequences)
