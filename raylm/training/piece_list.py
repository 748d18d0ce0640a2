"""Stores a list of the run's data pieces, so that a failed resume can say which rows changed."""

import json
from contextlib import suppress
from itertools import zip_longest
from pathlib import Path

from raylm.data.tokenization.window_reader import WindowedDataset
from raylm.errors import StorageError
from raylm.runs.run_dir import PIECES_FILE, RunDir
from raylm.storage.files import write_atomically
from raylm.storage.remote_path import AnyPath


def write_piece_list(run: RunDir, dataset: WindowedDataset) -> None:
    """Writes the position and the digest of each piece of the training data."""
    content = {"piece_bytes": dataset.settings.config.max_piece_bytes, "pieces": _describe_pieces(dataset)}
    write_atomically(run.path / PIECES_FILE, json.dumps(content))


def describe_changed_piece(earlier_run: AnyPath, dataset: WindowedDataset) -> str:
    """Describes the first data piece that differs from an earlier run. Empty if nothing differs or there's no list to
    compare with.

    Args:
        earlier_run: Its run directory or URI.
    """
    with suppress(OSError, ValueError, KeyError, StorageError):
        content = json.loads((earlier_run / PIECES_FILE).read_bytes())
        if content["piece_bytes"] == dataset.settings.config.max_piece_bytes:
            return _describe_first_difference(content["pieces"], _describe_pieces(dataset))
    return ""


def _describe_first_difference(earlier: list[list[str]], current: list[list[str]]) -> str:
    for before, now in zip_longest(earlier, current):
        if now is None:
            return f"Rows {before[0]} are missing."
        if before is None:
            return f"Rows {now[0]} are new."
        if before[1] != now[1]:
            is_same_file = Path(before[0].rpartition(":")[0]).name == Path(now[0].rpartition(":")[0]).name
            if is_same_file:
                return f"The first change is in {now[0]}."
            return f"Rows {now[0]} replaced {before[0]}."
    return ""


def _describe_pieces(dataset: WindowedDataset) -> list[list[str]]:
    """Returns the position and the digest of each piece."""
    files = dataset.settings.files
    return [[piece.describe(files[piece.file].path), piece.digest] for piece in dataset.pieces]
