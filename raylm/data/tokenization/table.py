"""The table of a tokenized dataset, and access to its tokens. Workers need no other module of the data pipeline."""

from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

if TYPE_CHECKING:
    import ray

ROW_ORIGIN = np.dtype([("file", "<u4"), ("index", "<u4"), ("line", "<u4"), ("digest", "<u4")])
"""Where a stored row comes from: index of the file, index and line (data/sources/readers.py), and the last 32 bits of
its digest."""


@dataclass(frozen=True, slots=True)
class SourceWeights:
    """How often an epoch uses each sequence.

    sources: (n,) index of the dataset of each sequence.
    by_source: (number of datasets,) uses per epoch.
    """

    sources: np.ndarray
    by_source: np.ndarray


@dataclass(frozen=True, slots=True)
class TokenTable:
    """The usable sequences of a dataset. Each column has one value per sequence; a sequence takes 44 bytes.

    lengths: int32, number of tokens.
    rows: index of the dataset row, ascending from 0. A row that was split has several sequences.
    digests, prompts: uint64, equal for equal tokens and for equal prompts (HEAD_SCHEMA).
    blocks, positions: the block that stores the tokens, and their position in it.
    weights: dataset of each sequence, and how often an epoch uses it.
    refs: object references of the blocks (TOKENS_SCHEMA); empty without Ray.
    """

    lengths: np.ndarray
    rows: np.ndarray
    digests: np.ndarray
    prompts: np.ndarray
    blocks: np.ndarray
    positions: np.ndarray
    weights: SourceWeights
    refs: list["ray.ObjectRef"] = field(default_factory=list)

    def take(self, indices: np.ndarray) -> "TokenTable":
        """Returns the table of some sequences. indices: their indices, or an (n,) bool mask."""
        names = ("lengths", "rows", "digests", "prompts", "blocks", "positions")
        columns = {name: getattr(self, name)[indices] for name in names}
        return replace(self, **columns, weights=replace(self.weights, sources=self.weights.sources[indices]))


@dataclass(frozen=True, slots=True)
class Sequences:
    """Sequences with their tokens. A stored row has two sequences if the dataset has pairs
    (data/formats/preference_pairs.py).

    input_ids, loss_masks: (n,) int32 and bool for each sequence.
    rows: (rows,) ROW_ORIGIN.
    digests: (rows,) uint64 for rows of two sequences; empty for single sequences.
    margins_or_labels: (rows,) float32 for rows of two sequences: the margin of a pair, or the label of KTO (1 or -1).
    images: URIs of the images of all sequences, in order.
    """

    input_ids: list[np.ndarray]
    loss_masks: list[np.ndarray]
    rows: np.ndarray
    digests: np.ndarray
    margins_or_labels: np.ndarray
    images: list[str]


def gather_sequences(table: TokenTable, rows: np.ndarray) -> Sequences:
    """Returns the stored rows with these indices, in this order. Runs in a Ray task or actor."""
    ids: list[np.ndarray] = []
    masks: list[np.ndarray] = []
    margins_or_labels: list[float] = []
    images: list[str] = []
    origins: list[tuple[int, ...]] = []
    for row in rows:
        block = _load_block(table.refs[int(table.blocks[row])])
        position = int(table.positions[row])
        start = int(block.offsets[position])
        end = int(block.offsets[position + 1])
        origins.append((*block.origins[position], int(table.digests[row]) % 2**32))
        if block.images:
            images += block.images[position].as_py() or ()
        boundaries = [start, end]
        if first_length := int(block.first_lengths[position]):
            boundaries = [start, start + first_length, end]
            margins_or_labels.append(block.values[position])
        for start, end in pairwise(boundaries):
            ids.append(block.ids[start:end])
            masks.append(np.asarray(block.masks[start:end]))  # stored as bits; only this sequence is decoded
    digests = table.digests[rows] if margins_or_labels else np.zeros(0, np.uint64)
    return Sequences(
        ids, masks, np.array(origins, ROW_ORIGIN), digests, np.array(margins_or_labels, np.float32), images
    )


class _Block(NamedTuple):
    """The columns of a block of TOKENS_SCHEMA. Its tokens are read from the object store without a copy."""

    origins: np.ndarray
    offsets: np.ndarray
    ids: np.ndarray
    masks: pa.BooleanArray
    first_lengths: np.ndarray
    values: np.ndarray
    images: pa.ChunkedArray | None


@lru_cache(maxsize=64)
def _load_block(ref: "ray.ObjectRef") -> _Block:
    import ray

    table = ray.get(ref)
    input_ids, mask = (_combine_chunks(table[name]) for name in ("input_ids", "loss_mask"))
    first_lengths, values, *origins = (np.asarray(table[name]) for name in ("first", "value", "file", "index", "line"))
    images = table["images"] if table["images"].null_count < table.num_rows else None
    return _Block(
        np.stack(origins, axis=1),
        np.asarray(input_ids.offsets),
        np.asarray(input_ids.values),
        mask.values,
        first_lengths,
        values,
        images,
    )


def _combine_chunks(column: pa.ChunkedArray) -> pa.Array:
    """Returns a column as one array. Unlike `combine_chunks`, it does not copy a single chunk."""
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
