"""Reads a window's tokens (data/streaming/windows.py) from the cache, or computes them with Ray Data.

The cache has one file per piece, so changing the dataset mix or appending a row leaves the other files valid. Only the
process that reads windows uses the cache: the driver, or the feeder on its node (training/data/feeder.py). It holds
just a few windows in memory, however large the data is.

Training waits for the first window, so that window tokenizes only its own rows, and caches them in separate files.
"""

import logging
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.cluster.connection import require_ray
from raylm.data.dataset import FileDataset
from raylm.data.problems import DropReason
from raylm.data.streaming.index import PieceSource
from raylm.data.streaming.piece_tokenizer import PieceTokenizer, PieceTokens, compute_cache_keys
from raylm.data.streaming.pieces import DataPiece, group_reads, is_small, repays_ray_start
from raylm.data.streaming.pipeline import read_and_tokenize
from raylm.data.streaming.progress import TokenizingProgress
from raylm.data.streaming.windows import (
    PieceSlice,
    assign_windows,
    count_decoded_bytes,
    count_rows_before,
    estimate_examples,
    sample_datasets,
    select_small_datasets,
)
from raylm.data.tokenization.raw_tables import set_file
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import METADATA_SCHEMA
from raylm.data.tokenization.table import TokenTable
from raylm.storage.arrow_tables import decode_table, encode_table
from raylm.storage.cache import Cache
from raylm.utils.display import ShowProgress
from raylm.utils.keys import compute_key
from raylm.utils.threads import map_in_threads

if TYPE_CHECKING:
    from ray import ObjectRef

logger = logging.getLogger(__name__)

UsesRay = Literal["never", "if_large", "always"]
"""When Ray Data tokenizes. A plan mustn't start Ray, and a Ray Dataset's rows go through Ray Data at any size."""

_SLOW_READ_FACTOR = 32
"""If a window decodes this many times its size, reading it takes a noticeable part of the time."""


class _SliceTokens(NamedTuple):
    """The tokens that a window takes from a piece.

    Attributes:
        num_tokenized: The number of the piece's rows that were tokenized.
    """

    rows: pa.Table
    num_tokenized: int


@dataclass(frozen=True, slots=True)
class WindowedDataset:
    """Datasets divided into windows. It holds no tokens and can be sent to another process.

    Attributes:
        pieces: In the order of the files.
        keys: For each file, the part of the names in the cache that does not depend on the piece.
        caches: The cache for a file's tokens, by its index. Files that aren't cached are missing.
    """

    base: FileDataset
    piece_source: PieceSource
    pieces: list[DataPiece]
    windows: list[list[PieceSlice]]
    keys: tuple[str, ...]
    caches: Mapping[int, Cache]
    uses_ray: UsesRay

    def digest_source(self, source: int) -> str:
        """Returns a digest of the text in the dataset `sources[source]`."""
        return self.piece_source.digest_source(self.pieces, source)

    def count_rows_before(self) -> np.ndarray:
        """Returns (windows, datasets) int64: the rows of each dataset in all earlier windows."""
        return count_rows_before(self.windows, self.base.files, len(self.base.sources))

    def estimate_examples(self, table: TokenTable) -> np.ndarray:
        """Returns (datasets,): about how many examples each one has, given the first window's training rows."""
        keys = table.row_keys[table.example_lengths > 0]
        counts = estimate_examples(self.pieces, self.base.files, self.windows[0], keys)
        return np.array([counts.get(source, 0.0) for source in range(len(self.base.sources))])

    def estimate_scale(self, table: TokenTable) -> float:
        """Returns about how many times more examples an epoch has than `table`, the first window's training rows."""
        is_example = table.example_lengths > 0
        if len(self.windows) == 1 or not is_example.any():
            return len(self.windows)
        return float(sum(table.weights.by_source * self.estimate_examples(table))) / table.sum_weighted(is_example)


def split_into_windows(
    dataset: FileDataset, scratch: Path, *, in_one_window: bool = False, uses_ray: UsesRay = "if_large"
) -> WindowedDataset:
    """Lists a dataset's pieces, and divides them into windows. Tokenizes nothing.

    Args:
        scratch: See PieceSource.
        in_one_window: Whether to ignore `data.window_bytes`.

    Raises:
        DataError: The data can't be read or used.
        ModelError: The tokenizer or its template can't be used.
    """
    dataset.check_template()
    config = dataset.config
    files = dataset.files
    piece_source = PieceSource.open(dataset, scratch)
    roots = () if dataset.prompts else piece_source.cache_roots  # a prompt's row names its file's path
    caches = {file: Cache(root, "tokens") for file, root in enumerate(roots) if root}
    for cache in set(caches.values()):
        cache.create()
    keys = compute_cache_keys(dataset) if caches else ()
    pieces = piece_source.list_pieces(may_use_ray=uses_ray != "never")
    window_bytes = None if in_one_window else config.window_bytes
    windows = assign_windows(pieces, files, window_bytes=window_bytes, shuffle=config.shuffle, seed=config.split_seed)
    if window_bytes and (factor := count_decoded_bytes(windows[0], pieces) / window_bytes) > _SLOW_READ_FACTOR:
        logger.warning(
            "The Parquet files have such large row groups that a window must decode %.0f times its size. To start and "
            "read faster, write them with smaller ones, such as row_group_size=5000.",
            factor,
        )
    return WindowedDataset(dataset, piece_source, pieces, windows, keys, caches, uses_ray)


def tokenize_all(
    dataset: FileDataset, *, show_progress: ShowProgress = lambda line: None
) -> tuple[TokenTable, DataReport]:
    """Returns a whole dataset as a single window, in file order. This is how training reads its validation rows.

    Bad rows are listed in the report.

    Raises:
        DataError: A file cannot be read.
    """
    with tempfile.TemporaryDirectory(prefix="raylm-rows-") as scratch:
        windowed = split_into_windows(dataset, Path(scratch), in_one_window=True)
        return WindowReader(windowed, "raylm-eval", show_progress=show_progress).read(0)


class WindowReader:
    """Returns the tokens of windows. Ray Data tokenizes what isn't cached, unless that's quicker in this process.

    Args:
        name: Shown in Ray's dashboard, followed by the window number.
        is_background: Whether workers train at the same time.
        wrong_kinds: Kind of rows (ROW_KINDS) -> why the run cannot use it. After the first window, these rows are
            malformed, so that a run that has started can skip them.
    """

    def __init__(
        self,
        dataset: WindowedDataset,
        name: str,
        *,
        is_background: bool = False,
        wrong_kinds: Mapping[str, str] | None = None,
        show_progress: ShowProgress = lambda line: None,
    ) -> None:
        self._dataset = dataset
        self._name = name
        self._is_background = is_background
        self._rows_before = dataset.count_rows_before()
        self._wrong_kinds = wrong_kinds or {}
        self._show_progress = show_progress
        self._has_warned = False
        self.num_tokenized = 0
        """Number of cache misses so far, in pieces."""
        self.origin = ""
        """Where the latest window's tokens came from, such as `tokenized by Ray Data`."""

    def read(self, number: int) -> tuple[TokenTable, DataReport]:
        """Returns a window's usable sequences in file order, along with its row counts.

        Bad rows are listed in the report.

        Raises:
            DataError: A file cannot be read or has changed.
        """
        return self._read(number, TokenizingProgress(self._dataset.windows[number], self._show_progress))

    def read_all(self, first: int = 0) -> Iterator[tuple[TokenTable, DataReport]]:
        """Yields the result of `read` for a window and every window after it."""
        windows = self._dataset.windows
        progress = TokenizingProgress(chain.from_iterable(windows[first:]), self._show_progress)
        for number in range(first, len(windows)):
            yield self._read(number, progress)

    def read_metadata(self) -> pa.Table:
        """Returns the METADATA_SCHEMA columns of all windows, including their rejected rows."""
        windows = self._dataset.windows
        progress = TokenizingProgress(chain.from_iterable(windows), self._show_progress)
        metadata = [METADATA_SCHEMA.empty_table()]
        for number in range(len(windows)):
            metadata += [tokens.rows.select(METADATA_SCHEMA.names) for tokens in self._read_slices(number, progress)]
        return pa.concat_tables(metadata)

    def read_sample(self) -> TokenTable:
        """Returns the usable sequences of `sample_datasets`."""
        return self._read_extra(sample_datasets(self._dataset.pieces, self._dataset.base.files))[0]

    def count_small_datasets(self) -> DataReport:
        """Returns the counts of all rows of `select_small_datasets`."""
        base = self._dataset.base
        slices = select_small_datasets(self._dataset.pieces, base.files, base.config.window_bytes)
        return self._read_extra(slices)[1]

    def is_quick(self, number: int) -> bool:
        """Returns whether `read` takes at most seconds, because the window is small or cached."""
        slices = self._dataset.windows[number]
        cached = self._read_cached(slices)
        return self._is_small([slice_ for slice_ in slices if slice_ not in cached])

    def _read(self, number: int, progress: TokenizingProgress) -> tuple[TokenTable, DataReport]:
        dataset = self._dataset
        slices = self._read_slices(number, progress)
        blocks = [tokens.rows for tokens in slices]
        if number:
            blocks = [_reject_kinds(block, self._wrong_kinds) for block in blocks]
        table, report = make_table(blocks, dataset.base.files, dataset.base.sources)
        return replace(table, weights=replace(table.weights, rows_before=self._rows_before[number])), report

    def _read_extra(self, slices: list[PieceSlice]) -> tuple[TokenTable, DataReport]:
        sample = replace(self._dataset, windows=[slices])
        return WindowReader(sample, "raylm-sample", show_progress=self._show_progress).read(0)

    def _read_slices(self, number: int, progress: TokenizingProgress) -> list[_SliceTokens]:
        dataset = self._dataset
        slices = dataset.windows[number]
        found = self._read_cached(slices)
        for slice_, cached in found.items():
            progress.advance(slice_.piece, cached.num_tokenized, is_cached=True)
        missing = [slice_ for slice_ in slices if slice_ not in found]
        if slices and not missing and number == 0:
            where = dataset.caches[slices[0].piece.file].where
            logger.debug("%s: reading tokenized rows from the cache %s", self._name, where)
        self.origin = self._describe_origin(missing, has_cached=bool(found))
        if not self._is_small(missing):
            progress.show()
        for tokens in map_in_threads(self._store, self._tokenize(missing, number)):
            found[tokens.slice] = _select_slice(tokens.table, tokens.slice)
            progress.advance(tokens.slice.piece, found[tokens.slice].num_tokenized, is_cached=False)
        return [found[slice_] for slice_ in slices]

    def _read_cached(self, slices: Sequence[PieceSlice]) -> dict[PieceSlice, _SliceTokens]:
        def read(slice_: PieceSlice) -> _SliceTokens | None:
            cache = self._dataset.caches.get(slice_.piece.file)
            if cache is None:
                return None
            encoded = cache.read(self._get_name(slice_.piece)) or cache.read(self._get_slice_name(slice_))
            return None if encoded is None else _select_slice(decode_table(encoded), slice_)

        results = zip(slices, map_in_threads(read, slices), strict=True)
        return {slice_: tokens for slice_, tokens in results if tokens is not None}

    def _is_small(self, slices: Sequence[PieceSlice]) -> bool:
        """Returns whether tokenizing the slices' pieces takes less time than starting a process."""
        return is_small([slice_.piece for slice_ in slices], self._dataset.base.config.piece_bytes)

    def _needs_ray(self, missing: Sequence[PieceSlice]) -> bool:
        if self._dataset.uses_ray == "if_large":
            num_pieces = sum(slice_.piece.num_bytes for slice_ in missing) / self._dataset.base.config.piece_bytes
            return not self._is_small(missing) and repays_ray_start(num_pieces * len(self._dataset.windows))
        return self._dataset.uses_ray == "always" and bool(missing)

    def _describe_origin(self, missing: Sequence[PieceSlice], *, has_cached: bool) -> str:
        tokenized = "tokenized by Ray Data" if self._needs_ray(missing) else "tokenized in-process"
        if not has_cached:
            return tokenized
        return f"partly cached, partly {tokenized}" if missing else "read from the cache"

    def _tokenize(self, slices: Sequence[PieceSlice], number: int) -> Iterator[PieceTokens]:
        """Yields the tokens for some slices of a window, in any order."""
        source = self._dataset.piece_source
        self.num_tokenized += len(slices)
        only_slices = number == 0  # training starts sooner without the rest of their pieces
        if not self._needs_ray(slices):
            groups = group_reads(slice_.piece for slice_ in slices)
            reads = chain.from_iterable(map_in_threads(list, map(source.read_pieces, groups)))
            return (
                self._tokenizer.tokenize(slice_, read.content, only_slice=only_slices)
                for slice_, read in zip(slices, reads, strict=True)
            )
        name = f"{self._name}-{number}"
        is_background = self._is_background or self._is_small(slices)  # a moment's work shouldn't wait for a CPU
        return read_and_tokenize(
            slices, source, self._shared_base, name=name, is_background=is_background, only_slices=only_slices
        )

    def _store(self, tokens: PieceTokens) -> PieceTokens:
        """Writes tokens to the cache and returns them. If the disk is full, the run continues without it."""
        cache = self._dataset.caches.get(tokens.slice.piece.file)
        if cache is None or not tokens.may_cache:
            return tokens
        is_whole = len(pc.unique(tokens.table["index"])) == tokens.slice.piece.num_rows
        name = self._get_name(tokens.slice.piece) if is_whole else self._get_slice_name(tokens.slice)
        try:
            cache.write(name, encode_table(tokens.table))
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "%s: cannot write the cache, so these rows will be tokenized again: %s", cache.where, error
                )
        return tokens

    def _get_name(self, piece: DataPiece) -> str:
        """Returns the name of the tokens of a piece in the cache. They contain the positions of their rows."""
        version = piece.plain and piece.version  # its digest can miss an edit
        return compute_key(self._dataset.keys[piece.file], piece.digest, piece.first_index, piece.first_line, version)

    def _get_slice_name(self, slice_: PieceSlice) -> str:
        return compute_key(self._get_name(slice_.piece), slice_.start, slice_.stop, slice_.is_spread)

    @cached_property
    def _tokenizer(self) -> PieceTokenizer:
        return PieceTokenizer(self._dataset.base.copy_with())  # a copy remembers no images from other readers

    @cached_property
    def _shared_base(self) -> "ObjectRef[FileDataset]":
        require_ray()
        import ray

        return ray.put(self._dataset.base)


def _reject_kinds(block: pa.Table, problems: Mapping[str, str]) -> pa.Table:
    """Marks tokenized rows as malformed if their kind is in `problems`, which maps each kind to its error message."""
    for kind, problem in problems.items():
        is_wrong = pc.fill_null(pc.and_(pc.equal(block["kind"], kind), pc.equal(block["reason"], "")), False)
        for name, text in (("reason", DropReason.MALFORMED), ("problem", problem)):
            block = block.set_column(block.schema.get_field_index(name), name, pc.if_else(is_wrong, text, block[name]))
    return block


def _select_slice(table: pa.Table, slice_: PieceSlice) -> _SliceTokens:
    """Returns a slice's sequences from `PieceTokens.table`. A row can have several."""
    table = set_file(table, slice_.piece.file)
    indices, row_of_sequence = np.unique(table["index"], return_inverse=True)
    if len(indices) > slice_.num_rows:
        table = table.filter(np.isin(row_of_sequence, slice_.list_rows()))
    return _SliceTokens(table, len(indices))
