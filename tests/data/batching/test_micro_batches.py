from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.micro_batches import PackingOptions, count_computed_tokens, plan_micro_batches
from raylm.data.tokenization.table import Example
from tests.data.trees import TREE_SHAPES, TreeShape, count_distinct_prefixes, grow_tree


def plan(texts: Sequence[str], options: PackingOptions) -> list[tuple[list[int], int]]:
    """Returns each micro-batch's members and computed tokens. A character is a token."""
    examples = [Example([np.array(list(map(ord, text)))], 1) for text in texts]
    micro_batches = plan_micro_batches(examples, options)
    return [(planned.members.tolist(), count_computed_tokens(examples, planned)) for planned in micro_batches]


@given(
    TREE_SHAPES,
    st.builds(PackingOptions, st.integers(1, 90), st.booleans(), world_size=st.integers(1, 4)),
    st.integers(0, 20),
    st.sampled_from([1, 2]),
)
def test_micro_batches_have_each_example_once_and_fit(
    shape: TreeShape, options: PackingOptions, root_length: int, num_sides: int
) -> None:
    sequences = [np.append(np.zeros(root_length, np.int32), ids) for ids in grow_tree(shape, np.random.default_rng(0))]
    sides = [sequences[start : start + num_sides] for start in range(0, len(sequences) - num_sides + 1, num_sides)]
    examples = [Example(parts, len(parts[0]) // 2) for parts in sides]
    micro_batches = plan_micro_batches(examples, options)
    assert sorted(index for planned in micro_batches for index in planned.members) == list(range(len(examples)))
    assert len(micro_batches) % options.world_size == 0
    for planned in micro_batches:
        own = [ids for index in planned.members for ids in sides[index]]
        num_computed = count_distinct_prefixes(own) if planned.is_tree else sum(map(len, own))
        assert count_computed_tokens(examples, planned) == num_computed
        assert options.shares_prefixes or not planned.is_tree
        num_labels = sum(examples[index].num_labels for index in planned.members)
        assert max(num_computed, num_labels) <= options.max_tokens or len(planned.members) == 1


@pytest.mark.parametrize(("num_shared", "expected"), [(9, [([0, 1], 100)]), (11, [([0, 1], 89)])])
def test_sharing_must_save_a_tenth(num_shared: int, expected: list[tuple[list[int], int]]) -> None:
    texts = [("s" * num_shared).ljust(50, rest) for rest in "ab"]
    assert plan(texts, PackingOptions(100, shares_prefixes=True)) == expected


def test_a_micro_batch_ends_between_conversations_even_if_another_turn_would_fit() -> None:
    turns = [f"ss{history * length}." for history in "ab" for length in (4, 8, 12)]
    assert plan(turns, PackingOptions(28, shares_prefixes=True)) == [([0, 1, 2], 17), ([3, 4, 5], 17)]


def test_a_conversation_that_is_too_large_repeats_as_little_as_possible() -> None:
    turns = [f"{'a' * length}..." for length in (4, 8, 12, 16)]
    assert plan(turns, PackingOptions(25, shares_prefixes=True)) == [([0], 7), ([1, 2, 3], 25)]


def test_every_rank_gets_work_although_one_micro_batch_could_hold_the_step() -> None:
    texts = [f"system{question}" for question in "abcd"]
    assert plan(texts, PackingOptions(99, shares_prefixes=True, world_size=2)) == [([0, 2], 8), ([1, 3], 8)]


@pytest.mark.parametrize("shares_prefixes", [True, False])
def test_a_limit_of_one_token_gives_each_sequence_its_own_micro_batch(shares_prefixes: bool) -> None:
    """Some models can't keep the sequences of a micro-batch apart."""
    assert plan(["ab", "ab", "abc"], PackingOptions(1, shares_prefixes)) == [([0], 2), ([1], 2), ([2], 3)]


def test_an_example_above_the_limit_gets_a_micro_batch_to_itself() -> None:
    assert plan(["aa", "b" * 20, "cc"], PackingOptions(8)) == [([0, 2], 4), ([1], 20)]


@pytest.mark.parametrize(("shares_prefixes", "expected"), [(True, [21] * 4 + [14] * 4), (False, [25] * 8)])
def test_one_micro_batch_too_many_is_spread_over_all_ranks(shares_prefixes: bool, expected: list[int]) -> None:
    texts = [3 * prompt + 2 * answer for prompt in "abcdefghijklmnopqrst" for answer in "01"]
    micro_batches = plan(texts, PackingOptions(28 if shares_prefixes else 40, shares_prefixes, world_size=4))
    assert [num_computed for _, num_computed in micro_batches] == expected


def test_ranks_without_an_example_get_an_empty_micro_batch() -> None:
    assert plan(["aaa", "bb"], PackingOptions(99, world_size=3)) == [([0], 3), ([1], 2), ([], 0)]
    assert plan([], PackingOptions(99, world_size=2)) == [([], 0), ([], 0)]


@pytest.mark.parametrize(("attention_tokens", "expected"), [(np.inf, [60, 60]), (20, [40, 80])])
def test_the_balance_counts_attention(attention_tokens: float, expected: list[int]) -> None:
    micro_batches = plan(
        ["a" * 40] + ["b" * 10] * 8, PackingOptions(999, world_size=2, attention_tokens=attention_tokens)
    )
    assert sorted(num_computed for _, num_computed in micro_batches) == expected


@pytest.mark.parametrize(("shares_prefixes", "expected"), [(True, [24]), (False, [22, 22])])
def test_the_sides_of_a_pair_share_a_micro_batch_and_their_prompt(shares_prefixes: bool, expected: list[int]) -> None:
    pairs = [Example([np.array([prompt] * 10 + [answer]) for answer in (8, 9)], 2) for prompt in (1, 2)]
    micro_batches = plan_micro_batches(pairs, PackingOptions(33, shares_prefixes))
    assert [count_computed_tokens(pairs, planned) for planned in micro_batches] == expected


def test_shared_labels_still_count_against_the_limit() -> None:
    copies = [Example([np.arange(20)], 10)] * 6
    assert [
        len(planned.members) for planned in plan_micro_batches(copies, PackingOptions(32, shares_prefixes=True))
    ] == [3, 3]
