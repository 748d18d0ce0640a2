"""Selects evaluation rows from the training data (`data.eval_ratio`).

Rows are selected by a hash of their prompt, not by their index. So copies of a row and all completions of a prompt are
either used for training or for evaluation, and the order of files does not matter.
"""

import json
from pathlib import Path

import numpy as np

from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.utils.files import write_atomically

HELD_OUT = "held-out.jsonl"
"""File in the run directory with evaluation rows, for `raylm evaluate`."""
_MAX_ROWS = 1000


def select_eval_sequences(table: TokenTable, ratio: float, *, seed: int) -> np.ndarray:
    """Returns (n,) bool: True for sequences of evaluation rows, which are about `ratio` of all rows and at least one.

    A prompt of more than a tenth of the rows is a fixed instruction, so these rows are selected by all their tokens.
    """
    if not len(table.rows):
        return np.zeros(0, bool)
    first_sequences = np.unique(table.rows, return_index=True)[1]
    count = max(1, round(ratio * len(first_sequences)))
    _, group, sizes = np.unique(table.prompts[first_sequences], return_inverse=True, return_counts=True)
    chosen_by = np.where(
        sizes[group] > max(count, len(first_sequences) / 10),
        table.digests[first_sequences],
        table.prompts[first_sequences],
    )
    salt = np.random.default_rng(seed).integers(2**64 - 1, dtype=np.uint64)
    keys = (chosen_by ^ salt) * np.uint64(0x9E3779B97F4A7C15)  # an odd factor mixes all bits into the high ones
    return (keys <= np.partition(keys, count - 1)[count - 1])[table.rows]


def write_held_out(table: TokenTable, folder: Path) -> None:
    """Writes at most 1,000 sequences to HELD_OUT, as tokens and labels, which `data` accepts."""
    sequences = gather_sequences(
        table, np.linspace(0, len(table.rows) - 1, min(len(table.rows), _MAX_ROWS)).astype(int)
    )
    rows = (
        {"input_ids": ids.tolist(), "labels": np.where(mask, ids, IGNORE_INDEX).tolist()}
        for ids, mask in zip(sequences.input_ids, sequences.loss_masks, strict=True)
    )
    file = folder / HELD_OUT
    text = "".join(json.dumps(row) + "\n" for row in rows)
    if not file.is_file() or file.read_text() != text:  # `raylm evaluate` would take a new file for other data
        write_atomically(file, text)
