from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.passes import PassOptions, plan_passes
from raylm.data.tokenization.table import Example
from tests.data.trees import TREE_SHAPES, TreeShape, count_distinct_prefixes, grow_tree


def plan(texts: Sequence[str], options: PassOptions) -> list[tuple[list[int], int]]:
    """Returns each pass's members and computed tokens. A character is a token, and each text is a group."""
    examples = [Example([np.array(list(map(ord, text)))], 1) for text in texts]
    passes = plan_passes(examples, list(np.arange(len(texts))[:, None]), options)
    return [(planned.members.tolist(), planned.computed_tokens) for planned in passes]


@given(
    TREE_SHAPES,
    st.builds(PassOptions, st.integers(8, 60), st.booleans(), world_size=st.integers(1, 4)),
    st.integers(1, 4),
    st.sampled_from([1, 2]),
)
def test_passes_have_each_example_once_and_fit(
    shape: TreeShape, options: PassOptions, num_groups: int, num_sides: int
) -> None:
    sequences = grow_tree(shape, np.random.default_rng(0))
    sides = [sequences[start : start + num_sides] for start in range(0, len(sequences), num_sides)]
    examples = [Example(parts, len(parts[0]) // 2) for parts in sides]
    passes = plan_passes(examples, np.array_split(np.arange(len(examples)), min(num_groups, len(examples))), options)
    assert sorted(index for planned in passes for index in planned.members) == list(range(len(examples)))
    assert len(passes) % options.world_size == 0
    for planned in passes:
        own = [ids for index in planned.members for ids in sides[index]]
        assert planned.computed_tokens == (count_distinct_prefixes(own) if planned.is_tree else sum(map(len, own)))
        assert options.shares_prefixes or not planned.is_tree
        num_labels = sum(examples[index].num_labels for index in planned.members)
        assert max(planned.computed_tokens, num_labels) <= options.max_tokens or len(planned.members) == 1


@pytest.mark.parametrize(("num_shared", "expected"), [(9, [([0], 50), ([1], 50)]), (11, [([0, 1], 89)])])
def test_sharing_must_save_a_tenth(num_shared: int, expected: list[tuple[list[int], int]]) -> None:
    texts = [("s" * num_shared).ljust(50, rest) for rest in "ab"]
    assert plan(texts, PassOptions(100, shares_prefixes=True)) == expected


def test_a_pass_ends_between_conversations_even_if_another_turn_would_fit() -> None:
    turns = [f"ss{history * length}." for history in "ab" for length in (4, 8, 12)]
    assert plan(turns, PassOptions(28, shares_prefixes=True)) == [([0, 1, 2], 17), ([3, 4, 5], 17)]


def test_a_conversation_that_is_too_large_repeats_as_little_as_possible() -> None:
    turns = [f"{'a' * length}..." for length in (4, 8, 12, 16)]
    assert plan(turns, PassOptions(25, shares_prefixes=True)) == [([0], 7), ([1, 2, 3], 25)]


def test_every_rank_gets_work_although_one_pass_could_hold_the_step() -> None:
    texts = [f"system{question}" for question in "abcd"]
    assert plan(texts, PassOptions(99, shares_prefixes=True, world_size=2)) == [([0, 2], 8), ([1, 3], 8)]


def test_without_packing_or_sharing_each_turn_has_its_own_pass() -> None:
    """Some models can't keep the sequences of a pass apart."""
    examples = [Example([np.arange(length)], 1) for length in (2, 3, 4)]
    passes = plan_passes(examples, [np.arange(3)], PassOptions(99, max_examples=1))
    assert [planned.members.tolist() for planned in passes] == [[0], [1], [2]]


@pytest.mark.parametrize("shares_prefixes", [True, False])
def test_one_pass_too_many_is_spread_over_all_ranks(shares_prefixes: bool) -> None:
    sides = [np.array([row, row, row, side, side]) for row in range(20) for side in (0, 1)]
    examples = [Example([ids], 1) for ids in sides]
    pair_size = 7 if shares_prefixes else 10
    passes = plan_passes(examples, [np.arange(40)], PassOptions(4 * pair_size, shares_prefixes, world_size=4))
    assert [planned.computed_tokens for planned in passes] == [4 * pair_size] * 4 + [pair_size] * 4


def test_short_unpacked_rows_stay_in_small_passes() -> None:
    texts = [f"system{question}" for question in "abcdefghijklmnop"]
    passes = plan(texts, PassOptions(32_768, shares_prefixes=True, max_examples=1))
    assert [num_computed for _, num_computed in passes] == [14, 14]
