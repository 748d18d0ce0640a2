import tracemalloc
from typing import Any

import numpy as np
import pyarrow as pa

from raylm.data.tokenization.table import SourceWeights, TokenTable, gather_sequences


def test_a_sequence_is_read_without_decoding_its_block(ray_cluster: Any) -> None:
    """A shuffled run reads each sequence from another block, and only 64 blocks are kept in memory."""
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
            **{name: pa.array([0, 1], pa.int64()) for name in ("file", "index", "line")},
        }
    )
    zeros = np.zeros(2, np.int32)
    weights = SourceWeights(zeros, np.ones(1))
    store = TokenTable(
        sizes.astype(np.int32), zeros, zeros, zeros, zeros, np.arange(2), weights, [ray_cluster.put(block)]
    )
    gather_sequences(store, np.array([1]))  # what is imported and connected at the first call
    from raylm.data.tokenization.table import _load_block

    _load_block.cache_clear()
    tracemalloc.start()
    found = gather_sequences(store, np.array([1]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert found.input_ids[0].tolist() == [2**22, 2**22 + 1, 2**22 + 2]
    assert found.loss_masks[0].tolist() == [False, True, False]
    assert found.rows.tolist() == [(1, 1, 1, 0)]
    assert peak < 2**21  # Ray itself uses 2**20 to read any object; the whole mask has 2**22
