"""Calibration data for GPTQ, as token ids. Any text helps, so rows need no assistant turn and can have any length."""

import logging
import math
from collections.abc import Sequence
from pathlib import Path

from raylm.config.data import DataConfig
from raylm.data.sources.raw_tables import read_files
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer
from raylm.errors import DataError, ModelError
from raylm.runs.untrusted import read_rollout_table
from raylm.storage.filesystem import format_path
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

CALIBRATION_TOKENS = 16_384
MAX_ROW_TOKENS = 512
"""Longer rows are truncated from the left, which keeps the assistant turn."""
_MAX_FILES = 16
_NO_LIMIT = 2**30


def read_dataset_rows(config: DataConfig, source: TokenizerSource) -> list[list[int]]:
    """Returns about CALIBRATION_TOKENS tokens' worth of `data.train` rows, from the first block of several files.

    A preference pair contributes both chosen and rejected, and a prompt-only row its prompt.

    Raises:
        DataError: The files are unreadable or have no usable row.
    """
    config = config.model_copy(update={"max_seq_len": _NO_LIMIT, "chunk_len": None})
    files = list_files(config.train)
    tokenizer = build_row_tokenizer(files, config, source)
    file_indices = range(0, len(files), math.ceil(len(files) / _MAX_FILES))
    rows: list[list[int]] = []
    problem = "There are no rows."
    for file_index in file_indices:
        raw = next(read_files([file_index], files, config))
        sequences = tokenizer.tokenize(raw).select(["input_ids", "reason", "problem"]).to_pylist()
        problem = next((f"A row {row['problem']}" for row in sequences if row["reason"]), problem)
        if all(row["reason"] for row in sequences):
            try:
                prompts = PromptReader(files, config, source, max_tokens=_NO_LIMIT)
            except ModelError:  # the model has no chat template and no end token
                continue
            sequences = prompts.tokenize(raw).select(["input_ids", "reason"]).to_pylist()
        usable = [row["input_ids"] for row in sequences if not row["reason"]]
        if 0 < len(usable) < len(sequences):
            skipped = format_count(len(sequences) - len(usable), "row")
            logger.info("%s: calibration skipped %s", format_path(files[file_index].path), skipped)
        rows += _select_evenly_spaced(usable, CALIBRATION_TOKENS // len(file_indices))
    if not rows:
        raise DataError(config.train[0].path, problem)
    return rows


def read_rollout_rows(folder: Path) -> list[list[int]]:
    """Returns prompts with their completions from the last generation batches of online RL, with about
    CALIBRATION_TOKENS tokens. Empty if the folder has no rollouts."""
    rows: list[list[int]] = []
    for file in sorted(folder.glob("batch-*.feather"), reverse=True):
        table = read_rollout_table(file, columns=["prompt_ids", "completion_ids"])
        rows += [row["prompt_ids"] + row["completion_ids"] for row in table.to_pylist()]
        if _count_tokens(rows) >= CALIBRATION_TOKENS:
            break
    return _select_evenly_spaced([row for row in rows if row], CALIBRATION_TOKENS)


def _select_evenly_spaced(rows: Sequence[list[int]], num_tokens: int) -> list[list[int]]:
    """Returns evenly spaced rows with about this number of tokens."""
    count = min(len(rows), math.ceil(len(rows) * num_tokens / max(1, _count_tokens(rows))))
    return [rows[index * len(rows) // count][-MAX_ROW_TOKENS:] for index in range(count)]


def _count_tokens(rows: Sequence[list[int]]) -> int:
    return sum(min(len(row), MAX_ROW_TOKENS) for row in rows)
