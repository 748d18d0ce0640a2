"""Reads the texts of datasets from their pieces, and computes their signatures: in this process, or with Ray Data.

Only the signatures of all rows are kept. The text of a row is read again if it is needed.
"""

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.data.duplicates.minhash import SIGNATURE_BYTES, compute_signatures
from raylm.data.duplicates.texts import ComparedRow, RowText, read_compared_row, read_row_text
from raylm.data.duplicates.words import SAMPLE_ROWS, SharedText, draw_sample
from raylm.data.sources.index import PieceSource
from raylm.data.sources.pieces import DataPiece, is_small, parse_piece
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.sources.windows import PiecePart
from raylm.utils.cluster import connect_to_ray, stream_tasks

_SIGNED = np.dtype([("key", "<i8"), ("digest", "<u8"), ("signature", "u1", SIGNATURE_BYTES)])
_SAMPLE_PIECES = 16
"""Number of pieces of a dataset from which its sample is drawn."""
_PIECES_WITHOUT_RAY = 16
"""Number of pieces whose signatures take less time than the start of Ray."""


@dataclass(frozen=True, slots=True)
class SignedRows:
    """Rows with their signatures.

    keys: (rows,) int64 of `make_row_keys`, ascending.
    digests: (rows,) uint64, see `RowText.digest`.
    signatures: see minhash.py.
    """

    keys: np.ndarray
    digests: np.ndarray
    signatures: np.ndarray

    def select(self, keys: np.ndarray) -> "SignedRows":
        """Returns a copy of the rows that have one of these keys."""
        is_selected = np.isin(self.keys, keys)
        return SignedRows(self.keys[is_selected], self.digests[is_selected], self.signatures[is_selected])


def make_row_keys(files: np.ndarray | Sequence[int], indices: np.ndarray | Sequence[int]) -> np.ndarray:
    """Returns an int64 for each row, from the index of its file and its index in the file."""
    return (np.asarray(files, np.int64) << 32) | np.asarray(indices, np.int64)


@contextmanager
def open_texts(
    files: Sequence[SourceFile], config: DataConfig, *, seed: int, address: str | None = None
) -> Iterator["DatasetTexts"]:
    """Yields the rows that training would read from the files. Raises DataError and ClusterError.

    seed: selects the rows of `data.sample`.
    address: of the Ray cluster, which only large data need.
    """
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raylm-rows-")))
        yield DatasetTexts(PieceSource(tuple(files), config, seed, scratch), stack, address)


class DatasetTexts:
    """The rows of some datasets, without the malformed ones. All methods raise DataError if a file has changed."""

    def __init__(self, source: PieceSource, stack: ExitStack, address: str | None) -> None:
        """stack: keeps the connection to Ray, if one is needed."""
        self._source = source
        self._stack = stack
        self._address = address
        self.files = source.files
        if source.needs_ray():
            self._connect()
        self.pieces = source.list_pieces()

    def read_samples(self) -> list[list[RowText]]:
        """Returns about SAMPLE_ROWS rows of each dataset."""
        samples = []
        for _, group in groupby(self.pieces, lambda piece: self.files[piece.file].source):
            all_pieces = list(group)
            pieces = [all_pieces[index] for index in draw_sample(len(all_pieces), _SAMPLE_PIECES)]
            rows = pa.concat_tables(map(parse_piece, pieces, self._source.read_contents(pieces)))
            samples.append([row.text for row in self._parse(rows.take(draw_sample(rows.num_rows, SAMPLE_ROWS)))])
        return samples

    def read_rows(self, keys: np.ndarray | None = None) -> list[ComparedRow]:
        """Returns the rows with these keys, or all rows, in the order of the files. The id of a row is its key."""
        pieces = self.pieces
        if keys is not None:
            starts = make_row_keys([piece.file for piece in pieces], [piece.first_index for piece in pieces])
            pieces = [pieces[index] for index in np.unique(np.searchsorted(starts, keys, side="right") - 1)]
        rows = []
        for piece in pieces:
            table = parse_piece(piece, *self._source.read_contents([piece]))
            if keys is not None:
                table = table.filter(np.isin(make_row_keys(table["file"], table["index"]), keys))
            rows += self._parse(table)
        return rows

    def list_keys(self, parts: Sequence[PiecePart]) -> np.ndarray:
        """Returns the keys of the rows in parts of pieces, such as a window."""
        keys = [np.zeros(0, np.int64)]
        for part in parts:
            table = parse_piece(part.piece, *self._source.read_contents([part.piece]))
            keys.append(make_row_keys(table["file"], table["index"])[part.start : part.stop])
        return np.concatenate(keys)

    def get_file(self, key: int) -> SourceFile:
        """Returns the file of a row."""
        return self.files[key >> 32]

    def sign(self, shared: SharedText) -> SignedRows:
        """Returns the signatures of all rows. Raises ClusterError."""
        rows = np.concatenate([np.zeros(0, _SIGNED), *self._sign_pieces(shared)])
        order = np.argsort(rows["key"])
        return SignedRows(rows["key"][order], rows["digest"][order], rows["signature"][order])

    def _sign_pieces(self, shared: SharedText) -> Iterator[np.ndarray]:
        """Yields the result of `_sign_piece` for each piece, in any order. Reads about a window at a time."""
        config = self._source.config
        needs_ray = not is_small(self.pieces, _PIECES_WITHOUT_RAY * config.piece_bytes)
        if needs_ray:
            self._connect()
        num_pieces = max(_PIECES_WITHOUT_RAY, config.window_bytes // config.piece_bytes)
        for start in range(0, len(self.pieces), num_pieces):
            yield from self._sign_window(self.pieces[start : start + num_pieces], shared, needs_ray=needs_ray)

    def _sign_window(self, pieces: Sequence[DataPiece], shared: SharedText, *, needs_ray: bool) -> Iterator[np.ndarray]:
        files = [self.files[piece.file] for piece in pieces]
        role_map = self._source.config.role_map

        def sign_piece(item: dict[str, Any]) -> Iterator[dict[str, Any]]:
            number = item["piece"]
            yield {"rows": _sign_piece(pieces[number], item["content"], files[number], role_map, shared).tobytes()}

        contents = self._source.read_contents(pieces)
        items = [{"piece": number, "content": content} for number, content in enumerate(contents)]
        if needs_ray:
            results = stream_tasks(sign_piece, items, name="raylm-near-duplicates")
        else:
            results = (result for item in items for result in sign_piece(item))
        return (np.frombuffer(result["rows"], _SIGNED) for result in results)

    def _parse(self, table: pa.Table) -> list[ComparedRow]:
        """Returns the rows of a table of RAW_SCHEMA."""
        keys = make_row_keys(table["file"], table["index"]).tolist()
        role_map = self._source.config.role_map
        rows = (
            read_compared_row(key, raw, self.get_file(key), role_map)
            for key, raw in zip(keys, _list_raw_rows(table), strict=True)
        )
        return [row for row in rows if row]

    def _connect(self) -> None:
        self._stack.enter_context(connect_to_ray(self._address, num_cpus=os.cpu_count() or 1))


def _sign_piece(
    piece: DataPiece, content: bytes, file: SourceFile, role_map: Mapping[str, str], shared: SharedText
) -> np.ndarray:
    """Returns (rows,) _SIGNED."""
    raw_rows = _list_raw_rows(parse_piece(piece, content))
    texts = {raw.index: text for raw in raw_rows if (text := read_row_text(raw, file, role_map))}
    rows = np.empty(len(texts), _SIGNED)
    rows["key"] = make_row_keys([piece.file], list(texts))
    rows["digest"] = np.array([text.digest for text in texts.values()], np.uint64)
    rows["signature"] = compute_signatures(list(texts.values()), shared)
    return rows


def _list_raw_rows(table: pa.Table) -> list[RawRow]:
    return [RawRow(**row) for row in table.drop_columns("file").to_pylist()]
