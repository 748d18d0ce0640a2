import tracemalloc

import numpy as np
import pyarrow as pa

from raylm.data.tokenization.table import SourceWeights, TokenTable, gather_sequences, join_tables
from tests.data.support import make_token_table


def test_a_sequence_is_read_without_copying_its_window() -> None:
    """All workers of a node share one copy in the object store."""
    sizes = np.array([2**22, 3])
    offsets = pa.array(np.concatenate([[0], np.cumsum(sizes)]), pa.int64())
    ids = np.arange(sizes.sum(), dtype=np.int32)
    masks = np.arange(sizes.sum()) % 2 == 1
    block = pa.table(
        {
            "input_ids": pa.LargeListArray.from_arrays(offsets, pa.array(ids)),
            "loss_mask": pa.LargeListArray.from_arrays(offsets, pa.array(masks)),
            "first": pa.array([0, 0], pa.int32()),
            "value": pa.array([0.0, 0.0], pa.float32()),
            "images": pa.array([None, None], pa.list_(pa.large_string())),
            **{name: pa.array([0, 1], pa.int64()) for name in ("file", "index", "line", "loss_tokens")},
        }
    )
    digests = np.zeros(2, np.uint64)
    weights = SourceWeights(np.zeros(2, np.int32), np.ones(1))
    store = TokenTable(sizes, sizes, np.arange(2), digests, digests, weights, block)
    arrow_bytes = pa.total_allocated_bytes()
    tracemalloc.start()
    found = gather_sequences(store, np.array([1]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert found.input_ids[0].tolist() == [2**22, 2**22 + 1, 2**22 + 2]
    assert found.loss_masks[0].tolist() == [False, True, False]
    assert found.rows.tolist() == [(1, 1, 1, 0)]
    assert peak + pa.total_allocated_bytes() - arrow_bytes < 2**18  # the bits of the whole mask have 2**19 bytes


def test_taken_and_joined_tables_keep_each_sequence_with_its_columns() -> None:
    first = make_token_table([10, 11, 12]).take(np.array([2, 0, 2]))
    second = make_token_table([20, 21]).take(np.array([False, True]))
    table = join_tables([first, make_token_table([]), second])
    found = gather_sequences(table, np.arange(4))
    assert [ids.tolist() for ids in found.input_ids] == [[12, 12], [10, 10, 10], [12, 12], [21, 21]]
    assert found.rows.tolist() == [(0, 2, 3, 12), (0, 0, 1, 10), (0, 2, 3, 12), (0, 1, 2, 21)]
    assert (table.lengths.tolist(), table.count_loss_tokens()) == ([2, 3, 2, 2], 9)
