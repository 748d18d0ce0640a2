"""Computes MinHash signatures for dataset rows, either in this process or with Ray Data.

Only the signatures stay in memory. A row's text is reread when needed.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress, groupby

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

    def __init__(self, source: PieceSource) -> None:
        self._source = source
        self.files = source.files
        self.pieces = source.list_pieces()
        self._keys: np.ndarray | None = None
        self._excluded = np.zeros(0, np.uint64)

    def digest_source(self, source: int) -> str:
        """Returns the same digest of a dataset's text as a run records. Call it before `restrict`."""
        return self._source.digest_source(self.pieces, source)

    def exclude(self, rows: Sequence[ComparedRow]) -> None:
        """From now on, signs no row that has the same text as one of these."""
        self._excluded = np.array([digest for row in rows for digest in row.text.digests], np.uint64)

    def restrict(self, keys: np.ndarray) -> None:
        """From now on, signs only the rows with these ascending keys, and reads only the pieces that contain them."""
        starts = make_row_keys([piece.file for piece in self.pieces], [piece.first_index for piece in self.pieces])
        counts = np.diff(np.searchsorted(keys, starts), append=len(keys))
        self.pieces = list(compress(self.pieces, counts))
        self._keys = keys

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
        rows = np.concatenate([np.zeros(0, _SIGNED), *self._sign_pieces(shared)])
        kept = np.flatnonzero(~np.isin(rows["digest"], self._excluded))
        digest_keys = rows["key"][kept]
        keys, first = np.unique(digest_keys, return_index=True)
        return SignedRows(keys, rows["signature"][kept[first]], rows["digest"][kept], digest_keys)

    def _sign_pieces(self, shared: SharedText) -> Iterator[np.ndarray]:
        """Yields the result of `_sign_piece` for each piece, in any order."""
        source = self._source
        keys = self._keys

        def sign_piece(read: PieceContent) -> Iterator[np.ndarray]:
            rows = parse_piece(*read)
            if keys is not None:
                own_keys = make_row_keys(rows["file"], rows["index"])
                rows = rows.filter(keys.take(np.searchsorted(keys, own_keys), mode="clip") == own_keys)
            yield _sign_piece(read.piece, rows, source.files[read.piece.file], source.config.role_map, shared)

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
    piece: DataPiece, table: pa.Table, file: SourceFile, role_map: Mapping[str, str], shared: SharedText
) -> np.ndarray:
    """Computes signatures for a piece's RAW_SCHEMA table, and returns a _SIGNED entry for each digest."""
    raw_rows = _list_raw_rows(table)
    texts = {raw.index: text for raw in raw_rows if (text := read_row_text(raw, file, role_map))}
    rows = np.empty(len(texts), _SIGNED)
    rows["key"] = make_row_keys([piece.file], list(texts))
    rows["signature"] = compute_signatures(list(texts.values()), shared)
    digests = [text.digests for text in texts.values()]
    rows = np.repeat(rows, list(map(len, digests)))
    rows["digest"] = np.fromiter(chain.from_iterable(digests), np.uint64)
    return rows


def _list_raw_rows(table: pa.Table) -> list[RawRow]:
    return [RawRow(**row) for row in table.drop_columns("file").to_pylist()]
