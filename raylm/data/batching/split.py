"""Selects evaluation rows from the training data (`data.eval_ratio`), and a part of the others (`data.train_ratio`).

Rows are selected by a hash of their prompt, not by their index. So copies of a row and all completions of a prompt are
either used for training or for evaluation, and the order of files does not matter. All evaluation rows come from the
first window, which is a sample of the data. So they are known before the first step, and later windows lose only the
rows that have the same prompts.
"""

import json
import re
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.utils.files import write_atomically

ORIGIN = "origin"
"""Key of a stored evaluation row with its HeldOutOrigin."""
_MAX_STORED_SEQUENCES = 1000
_ENOUGH_ROWS = 10_000
"""Number of evaluation rows above which a window gives no more than its own part."""


@dataclass(frozen=True, slots=True)
class HeldOutRows:
    """Identifies the evaluation rows and their copies. keys: uint64, digests of prompts, or of all tokens."""

    keys: np.ndarray

    def find(self, table: TokenTable) -> np.ndarray:
        """Returns (n,) bool: True for the sequences of a window that must not be trained on."""
        first_sequences = np.unique(table.rows, return_index=True)[1]
        has_prompt = np.isin(table.prompts[first_sequences], self.keys)
        has_tokens = np.isin(table.digests[first_sequences], self.keys)
        return np.asarray((has_prompt | has_tokens)[table.rows])


@dataclass(frozen=True, slots=True)
class HeldOutOrigin:
    """Where the text of an evaluation row is stored.

    data: the beginning of `digest_pieces` of all training data.
    file, index: the index of its file, and its index in this file.
    """

    data: str
    file: int
    index: int

    def __str__(self) -> str:
        return f"{self.data}:{self.file}:{self.index}"

    @classmethod
    def parse(cls, value: object) -> "HeldOutOrigin | None":
        """Returns the origin of its `str`, or None for any other value."""
        match = re.fullmatch(r"([0-9a-f]{16}):(\d+):(\d+)", str(value))
        return cls(match[1], int(match[2]), int(match[3])) if match else None


def select_held_out(table: TokenTable, ratio: float, *, seed: int, num_windows: int = 1) -> HeldOutRows:
    """Selects about `ratio` of the rows of all windows from the first one, and at least one row.

    The window gives `ratio` of its own rows, and more for the other windows: up to 10,000 rows, or half of it.

    A prompt of more than a tenth of the rows is a fixed instruction, so these rows are selected by all their tokens.
    """
    if not len(table.rows):
        return HeldOutRows(np.zeros(0, np.uint64))
    first_sequences = np.unique(table.rows, return_index=True)[1]
    num_rows = len(first_sequences)
    own_count = max(1, round(ratio * num_rows))
    count = max(own_count, min(round(ratio * num_rows * num_windows), num_rows // 2, _ENOUGH_ROWS))
    _, group, sizes = np.unique(table.prompts[first_sequences], return_inverse=True, return_counts=True)
    keys = np.where(
        sizes[group] > max(own_count, num_rows / 10),
        table.digests[first_sequences],
        table.prompts[first_sequences],
    )
    salt = np.random.default_rng(seed).integers(2**64 - 1, dtype=np.uint64)
    ranks = (keys ^ salt) * np.uint64(0x9E3779B97F4A7C15)  # an odd factor mixes all bits into the high ones
    return HeldOutRows(np.unique(keys[ranks <= np.partition(ranks, count - 1)[count - 1]]))


def select_part(table: TokenTable, ratio: float, *, seed: int) -> np.ndarray:
    """Returns (n,) bool: True for the sequences of `ratio` of the rows of each dataset in a window.

    The rows get a random order that does not depend on `ratio`, so a smaller part is contained in a larger one. Copies
    of a row are selected independently, as they would be in a smaller collection of the same data.
    """
    is_selected = np.zeros(len(table.rows), bool)
    rows_before = table.weights.rows_before
    for source in np.unique(table.weights.sources):
        is_in_source = table.weights.sources == source
        rows, row_of_sequence = np.unique(table.rows[is_in_source], return_inverse=True)
        rng = np.random.default_rng([seed, source, 3, 0 if rows_before is None else rows_before[source]])
        count = int(ratio * len(rows) + rng.random())  # a small dataset may have only one row in each window
        is_selected[is_in_source] = (rng.permutation(len(rows)) < count)[row_of_sequence]
    return is_selected


def write_held_out(table: TokenTable, file: Path, data_digest: str) -> None:
    """Writes at most _MAX_STORED_SEQUENCES sequences as JSON Lines with tokens and labels, which `data` accepts.

    data_digest: `digest_pieces` of the training data.
    """
    count = min(len(table.rows), _MAX_STORED_SEQUENCES)
    sequences = gather_sequences(table, np.linspace(0, len(table.rows) - 1, count).astype(int))
    lines = []
    for ids, mask, position in zip(sequences.input_ids, sequences.loss_masks, sequences.rows, strict=True):
        origin = HeldOutOrigin(data_digest[:16], int(position["file"]), int(position["index"]))
        row = {"input_ids": ids.tolist(), "labels": np.where(mask, ids, IGNORE_INDEX).tolist(), ORIGIN: str(origin)}
        lines.append(json.dumps(row) + "\n")
    text = "".join(lines)
    if not file.is_file() or file.read_text() != text:  # `raylm evaluate` would take a new file for other data
        write_atomically(file, text)
