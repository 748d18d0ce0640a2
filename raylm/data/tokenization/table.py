"""Stores a window's tokenized sequences and looks up their tokens."""

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

ROW_ORIGIN = np.dtype([("file", "<u4"), ("index", "<u4"), ("line", "<u4"), ("digest", "<u4")])
"""Where a stored row comes from: index of the file, index and line (data/files/readers.py), and the last 32 bits of
its digest."""


@dataclass(frozen=True, slots=True)
class SourceWeights:
    """How often an epoch uses each sequence.

    Attributes:
        sources: (n,) index of the dataset of each sequence.
        by_source: (number of datasets,) uses per epoch.
        rows_before: (number of datasets,) rows in earlier windows. None if there are no earlier windows.
    """

    sources: np.ndarray
    by_source: np.ndarray
    rows_before: np.ndarray | None = None


@dataclass(frozen=True)
class TokenTable:
    """Usable sequences, with one value per sequence in each column. Reads from Ray's object store are zero-copy.

    Attributes:
        lengths: int32, number of tokens.
        example_lengths: int32, the tokens of each example. Usually that's the length, but a conversation's turns are
            one example: the first has the size of their prefix tree, and the others have 0.
        rows: Index of the dataset row, ascending from 0. A row that was split has several sequences.
        digests: uint64, equal for equal tokens.
        prompts: uint64, equal for equal prompts (METADATA_SCHEMA).
        weights: Dataset of each sequence, and how often an epoch uses it.
        stored: The other columns that training needs, such as the tokens (TOKENS_SCHEMA), each in one chunk.
    """

    lengths: np.ndarray
    example_lengths: np.ndarray
    rows: np.ndarray
    digests: np.ndarray
    prompts: np.ndarray
    weights: SourceWeights
    stored: pa.Table

    def take(self, indices: np.ndarray) -> "TokenTable":
        """Returns a copy of the sequences selected by an index array or an (n,) boolean mask."""
        indices = np.arange(len(self.lengths))[indices]
        columns = {name: getattr(self, name)[indices] for name in _ARRAYS}
        weights = replace(self.weights, sources=self.weights.sources[indices])
        return TokenTable(**columns, weights=weights, stored=self.stored.take(indices))

    @property
    def row_keys(self) -> np.ndarray:
        """(sequences,) int64: each sequence's row, as in `make_row_keys`."""
        return make_row_keys(self.stored["file"], self.stored["index"])

    def compute_digest(self) -> str:
        """Returns a hash of the tokens and the images of all sequences, in order."""
        return hashlib.sha256(self.digests.tobytes()).hexdigest()

    def count_loss_tokens(self) -> int:
        """Returns the number of tokens that carry loss."""
        return int(pc.sum(self.stored["loss_tokens"]).as_py() or 0)

    def count_tokens_per_image(self, image_token_id: int) -> float:
        """Returns the average over the table's images, without the markers around them. It must have an image."""
        num_images = pc.sum(pc.list_value_length(self.stored["images"])).as_py()
        return float(np.count_nonzero(self.views.ids == image_token_id) / num_images)

    def sum_weighted(self, amounts: np.ndarray) -> float:
        """Returns an average epoch's total of (n,) amounts, such as the lengths."""
        return float((self.weights.by_source[self.weights.sources] * amounts).sum())

    def count_examples(self) -> list[int]:
        """Returns each dataset's number of examples."""
        return np.bincount(
            self.weights.sources[self.example_lengths > 0], minlength=len(self.weights.by_source)
        ).tolist()

    def list_sequences(self, examples: np.ndarray) -> np.ndarray:
        """Returns the indices of the sequences that make up some examples, in order."""
        starts = self.example_starts[examples]
        sizes = self.example_starts[examples + 1] - starts
        return np.arange(sizes.sum()) + np.repeat(starts - (sizes.cumsum() - sizes), sizes)

    @cached_property
    def example_starts(self) -> np.ndarray:
        """(examples + 1,): each example's first sequence, followed by the number of sequences."""
        return np.append(np.flatnonzero(self.example_lengths), len(self.example_lengths))

    @cached_property
    def views(self) -> "_StoredViews":
        """The `stored` columns, laid out for fast access by `gather_sequences`."""
        table = self.stored
        input_ids, mask = (_combine_chunks(table[name]) for name in ("input_ids", "loss_mask"))
        origins = np.empty(table.num_rows, ROW_ORIGIN)
        for name in ("file", "index", "line"):
            origins[name] = table[name]
        origins["digest"] = self.digests % 2**32
        return _StoredViews(
            origins=origins,
            offsets=np.asarray(input_ids.offsets),
            ids=np.asarray(input_ids.values),
            masks=mask.values,
            first_lengths=np.asarray(table["first"]),
            values=np.asarray(table["value"]),
            num_labels=np.asarray(table["loss_tokens"]),
            has_images=np.asarray(table["images"].is_valid()),
        )


_ARRAYS = ("lengths", "example_lengths", "rows", "digests", "prompts")


def join_tables(tables: Sequence[TokenTable]) -> TokenTable:
    """Concatenates tables that come from the same datasets."""
    columns = {name: np.concatenate([getattr(table, name) for table in tables]) for name in _ARRAYS}
    weights = replace(tables[0].weights, sources=np.concatenate([table.weights.sources for table in tables]))
    stored = pa.concat_tables(table.stored for table in tables).combine_chunks()
    return TokenTable(**columns, weights=weights, stored=stored)


@dataclass(frozen=True, slots=True)
class Sequences:
    """Sequences with their tokens. A stored row has two sequences if the dataset has pairs
    (data/formats/preference_pairs.py).

    Attributes:
        input_ids: (n,) int32 for each sequence.
        loss_masks: (n,) bool for each sequence.
        rows: (rows,) ROW_ORIGIN.
        digests: (rows,) uint64 for rows of two sequences; empty for single sequences.
        margins_or_labels: (rows,) float32 for rows of two sequences: the margin of a pair, or the label of KTO (1 or
            -1).
        images: URIs of the images of all sequences, in order.
    """

    input_ids: list[np.ndarray]
    loss_masks: list[np.ndarray]
    rows: np.ndarray
    digests: np.ndarray
    margins_or_labels: np.ndarray
    images: list[str]


def gather_sequences(table: TokenTable, rows: np.ndarray) -> Sequences:
    """Returns the stored rows with these indices, in this order."""
    views = table.views
    spans = [span for row_spans in views.locate_sequences(rows) for span in row_spans]
    ids = [views.ids[span] for span in spans]
    masks = [views.masks[span].to_numpy(zero_copy_only=False) for span in spans]  # stored as bits
    images = [image for row in rows[views.has_images[rows]].tolist() for image in table.stored["images"][row].as_py()]
    pairs = rows[views.first_lengths[rows] > 0]
    return Sequences(ids, masks, views.origins[rows], table.digests[pairs], views.values[pairs], images)


class Example(NamedTuple):
    """A sequence, or both sides of a pair, that must stay in one micro-batch. Each sequence is (n,) token IDs."""

    sequences: Sequence[np.ndarray]
    num_labels: int
    has_images: bool = False

    @property
    def num_tokens(self) -> int:
        """The number of tokens in all sequences."""
        return sum(map(len, self.sequences))


def gather_examples(table: TokenTable, rows: np.ndarray) -> list[Example]:
    """Returns just enough of some stored rows to plan their micro-batches. It copies no tokens and unpacks no masks."""
    views = table.views
    sequences = (tuple(map(views.ids.__getitem__, spans)) for spans in views.locate_sequences(rows))
    return list(map(Example, sequences, views.num_labels[rows].tolist(), views.has_images[rows].tolist()))


class _StoredViews(NamedTuple):
    origins: np.ndarray
    offsets: np.ndarray
    ids: np.ndarray
    masks: pa.BooleanArray
    first_lengths: np.ndarray
    values: np.ndarray
    num_labels: np.ndarray
    has_images: np.ndarray

    def locate_sequences(self, rows: np.ndarray) -> Iterator[tuple[slice, ...]]:
        """Yields each row's one or two sequences, as slices of `ids` and `masks`."""
        columns = (self.offsets[rows].tolist(), self.first_lengths[rows].tolist(), self.offsets[rows + 1].tolist())
        for start, first_length, end in zip(*columns, strict=True):
            middle = start + first_length
            yield (slice(start, middle), slice(middle, end)) if first_length else (slice(start, end),)


@dataclass(slots=True)
class TokenSequence:
    """A tokenized sequence.

    Attributes:
        input_ids: (n,) int32.
        loss_mask: (n,) bool, True where the token is a target of the loss.
        images: URIs of its images, in order (data/formats/images.py).
        joins: Where a completion changes the last tokens of its prompt, as positions in the text (completions.py).
    """

    input_ids: np.ndarray
    loss_mask: np.ndarray
    images: tuple[str, ...] = ()
    joins: tuple[int, ...] = ()


def make_row_keys(files: np.ndarray | Sequence[int], indices: np.ndarray | Sequence[int]) -> np.ndarray:
    """Returns an int64 key for each row, combining its file index and row index."""
    return (np.asarray(files, np.int64) << 32) | np.asarray(indices, np.int64)


def compute_row_digest(content: bytes, images: Sequence[str] = ()) -> int:
    """Returns a 64-bit hash of a row's content and its images, given as in `TokenSequence.images`."""
    for image in images:
        content += image.partition(" ")[0].encode()
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def digest_tools(tools: Sequence[object]) -> int | None:
    """Returns a 64-bit hash of a row's tools, or None if it has none. The order of tools and keys doesn't matter."""
    texts = sorted(json.dumps(tool, sort_keys=True) for tool in tools)
    return compute_row_digest("".join(texts).encode()) if texts else None


def _combine_chunks(column: pa.ChunkedArray) -> pa.Array:
    """Returns a column as one array. Unlike `combine_chunks`, it does not copy a single chunk."""
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
