"""Computes MinHash signatures for dataset rows, either in this process or with Ray Data.

Only the signatures stay in memory, or just a summary of each piece's. A row's text is reread when needed.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, groupby
from typing import TypeVar

import numpy as np
import pyarrow as pa

from raylm.data.detection.resolve import SourceFile
from raylm.data.duplicates.minhash import SIGNATURE_BYTES, compute_signatures
from raylm.data.duplicates.texts import ComparedRow, RowText, read_compared_row, read_row_text
from raylm.data.duplicates.words import SAMPLE_ROWS, SharedText, draw_sample
from raylm.data.files.readers import RawRow
from raylm.data.stages import as_stage, from_values, place_reads, stream_values
from raylm.data.streaming.index import PieceSource
from raylm.data.streaming.pieces import DataPiece, PieceContent, group_reads, is_small, parse_piece
from raylm.data.tokenization.table import make_row_keys

_SIGNED = np.dtype([("key", "<i8"), ("digest", "<u8"), ("signature", "u1", SIGNATURE_BYTES)])
_SAMPLE_PIECES = 16
"""Number of pieces of a dataset from which its sample is drawn."""
_PIECES_WITHOUT_RAY = 16
"""Number of pieces whose signatures take less time than the start of Ray."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SignedRows:
    """Rows with their signatures.

    Attributes:
        keys: (rows,) int64 of `make_row_keys`, ascending.
        signatures: See minhash.py.
        digests: (n,) uint64, all rows' `RowText.digests`.
        digest_keys: (n,) int64, the key of each digest's row.
    """

    keys: np.ndarray
    signatures: np.ndarray
    digests: np.ndarray
    digest_keys: np.ndarray

    def select(self, keys: np.ndarray) -> "SignedRows":
        """Returns a copy of the rows that have one of these keys."""
        rows = np.isin(self.keys, keys)
        digests = np.isin(self.digest_keys, keys)
        return SignedRows(self.keys[rows], self.signatures[rows], self.digests[digests], self.digest_keys[digests])


class DatasetTexts:
    """The well-formed rows of one or more datasets. All methods raise DataError if a file has changed."""

    def __init__(self, source: PieceSource, pieces: list[DataPiece]) -> None:
        self._source = source
        self.files = source.files
        self.pieces = pieces
        self._selected: dict[DataPiece, int] | None = None
        """Piece -> a bit for each of its rows, counted from `first_index`."""
        self._excluded = np.zeros(0, np.uint64)

    def digest_source(self, source: int) -> str:
        """Returns the same digest of a dataset's text as a run records. Call it before `restrict`."""
        return self._source.digest_source(self.pieces, source)

    def exclude(self, rows: Sequence[ComparedRow]) -> None:
        """From now on, signs no row that has the same text as one of these."""
        self._excluded = np.array([digest for row in rows for digest in row.text.digests], np.uint64)

    def restrict(self, chunks: Iterable[np.ndarray]) -> None:
        """From now on, signs only the rows whose keys are in a chunk, and reads only the pieces that contain them."""
        starts = make_row_keys([piece.file for piece in self.pieces], [piece.first_index for piece in self.pieces])
        selected: dict[DataPiece, int] = {}
        for keys in map(np.sort, chunks):
            numbers, firsts = np.unique(np.searchsorted(starts, keys, side="right") - 1, return_index=True)
            for number, own_keys in zip(numbers, np.split(keys, firsts)[1:], strict=True):
                piece = self.pieces[number]
                bits = np.packbits(np.bincount(own_keys - starts[number]) > 0, bitorder="little")
                selected[piece] = selected.get(piece, 0) | int.from_bytes(bits.tobytes(), "little")
        self.pieces = [piece for piece in self.pieces if piece in selected]
        self._selected = selected

    def read_samples(self) -> list[list[RowText]]:
        """Returns about SAMPLE_ROWS rows of each dataset."""
        samples = []
        for _, group in groupby(self.pieces, lambda piece: self.files[piece.file].source):
            all_pieces = list(group)
            pieces = [all_pieces[index] for index in sorted(draw_sample(len(all_pieces), _SAMPLE_PIECES))]
            rows = pa.concat_tables(parse_piece(*read) for read in self._source.read_pieces(pieces))
            samples.append([row.text for row in self._parse(rows.take(draw_sample(rows.num_rows, SAMPLE_ROWS)))])
        return samples

    def read_rows(self, keys: np.ndarray | None = None) -> list[ComparedRow]:
        """Returns the rows with these keys, or all rows, in file order. A row's id is its key."""
        if keys is not None:
            return self._parse(self._source.read_rows(self.pieces, keys))
        return [row for read in self._source.read_pieces(self.pieces) for row in self._parse(parse_piece(*read))]

    def get_file(self, key: int) -> SourceFile:
        """Returns the file that a row came from."""
        return self.files[key >> 32]

    def sign(self, shared: SharedText) -> SignedRows:
        """Returns the signatures of all rows.

        Raises:
            DataError: A file can't be read.
            ClusterError: The data is large enough to need Ray, and Ray can't be started or reached.
        """
        return _join_digests(np.concatenate([np.zeros(0, _SIGNED), *self._sign_pieces(shared, lambda rows: rows)]))

    def summarize_pieces(self, shared: SharedText, summarize: Callable[[SignedRows], T]) -> Iterator[T]:
        """Like `sign`, but yields only a summary of each piece, in any order. `summarize` may run in a Ray task."""
        return self._sign_pieces(shared, lambda rows: summarize(_join_digests(rows)))

    def _sign_pieces(self, shared: SharedText, convert: Callable[[np.ndarray], T]) -> Iterator[T]:
        """Yields the converted result of `_sign_piece` for each piece, in any order."""
        source = self._source
        selected = self._selected
        excluded = self._excluded

        def sign_piece(read: PieceContent) -> Iterator[T]:
            piece = read.piece
            rows = _list_raw_rows(parse_piece(*read))
            if selected is not None:
                bits = selected[piece]
                rows = [row for row in rows if (bits >> (row.index - piece.first_index)) & 1]
            signed = _sign_piece(piece, rows, source.files[piece.file], source.config.role_map, shared)
            yield convert(signed[~np.isin(signed["digest"], excluded)])

        if is_small(self.pieces, _PIECES_WITHOUT_RAY * source.config.piece_bytes):
            return chain.from_iterable(map(sign_piece, source.read_pieces(self.pieces)))
        dataset = (
            from_values(group_reads(self.pieces))
            .flat_map(as_stage(source.read_pieces), **place_reads(is_local=source.is_local(self.pieces)))
            .flat_map(as_stage(sign_piece), num_cpus=1)
        )
        return stream_values(dataset, name="raylm-near-duplicates")

    def _parse(self, table: pa.Table) -> list[ComparedRow]:
        """Returns the rows of a table of RAW_SCHEMA."""
        keys = make_row_keys(table["file"], table["index"]).tolist()
        role_map = self._source.config.role_map
        rows = (
            read_compared_row(key, raw, self.get_file(key), role_map)
            for key, raw in zip(keys, _list_raw_rows(table), strict=True)
        )
        return [row for row in rows if row]


def _sign_piece(
    piece: DataPiece, raw_rows: list[RawRow], file: SourceFile, role_map: Mapping[str, str], shared: SharedText
) -> np.ndarray:
    """Computes signatures for a piece's rows, and returns a _SIGNED entry for each digest."""
    texts = {raw.index: text for raw in raw_rows if (text := read_row_text(raw, file, role_map))}
    rows = np.empty(len(texts), _SIGNED)
    rows["key"] = make_row_keys([piece.file], list(texts))
    rows["signature"] = compute_signatures(list(texts.values()), shared)
    digests = [text.digests for text in texts.values()]
    rows = np.repeat(rows, list(map(len, digests)))
    rows["digest"] = np.fromiter(chain.from_iterable(digests), np.uint64)
    return rows


def _join_digests(entries: np.ndarray) -> SignedRows:
    """Returns the rows that some _SIGNED entries belong to."""
    keys, first = np.unique(entries["key"], return_index=True)
    return SignedRows(keys, entries["signature"][first], entries["digest"].copy(), entries["key"].copy())


def _list_raw_rows(table: pa.Table) -> list[RawRow]:
    return [RawRow(**row) for row in table.drop_columns("file").to_pylist()]
