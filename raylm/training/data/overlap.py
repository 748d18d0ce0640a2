"""Keeps the rows of `data.eval` out of training, so that memorized rows don't choose the best checkpoint or trial.

It's the training copies that go. That works for windows that haven't been read yet, and the validation set stays as
the user wrote it, so all trials and `raylm evaluate` score the same rows.
"""

import logging
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.metrics import TASK_SCORE
from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from raylm.storage.filesystem import format_path

logger = logging.getLogger(__name__)

_MAX_COPIED_RATIO = 0.5
"""A validation set that has more of the training rows than this is the training set, for all practical purposes."""


@dataclass(frozen=True, slots=True)
class ValidationRows:
    """The rule that finds copies of validation rows. It compares their text (data/formats/hashes.py), not their tokens.

    Attributes:
        hashes: uint64, sorted: of whole rows and blocks of text, or else of prompts.
        by_prompt: Whether the prompt alone makes a row a copy, as for preferences and online training.
    """

    hashes: np.ndarray
    by_prompt: bool

    @classmethod
    def from_table(cls, table: TokenTable, *, by_prompt: bool) -> "ValidationRows":
        """Returns the rule for these validation rows."""
        if by_prompt:
            return cls(np.unique(table.prompts), by_prompt)
        prefixes = table.stored["prefixes"]
        ends = np.asarray(pc.list_value_length(prefixes), np.int64).cumsum()
        return cls(np.union1d(_flatten(prefixes)[ends - 1], _flatten(table.stored["blocks"])), by_prompt)

    def find(self, table: TokenTable) -> np.ndarray:
        """Returns (n,) bool: True for all sequences of a row that repeats or continues a validation row."""
        if self.by_prompt:
            return np.isin(table.prompts, self.hashes)
        rows = []
        for column in (table.stored["prefixes"], table.stored["blocks"]):
            owners = np.repeat(table.rows, np.asarray(pc.list_value_length(column).fill_null(0)))
            rows.append(owners[np.isin(_flatten(column), self.hashes)])
        return np.isin(table.rows, np.concatenate(rows))


def select_validation_rows(
    config: TrainConfig, evaluation: TokenTable, window: TokenTable, *, is_trial: bool = False
) -> ValidationRows | None:
    """Returns the rows that no window may train on, or None with `data.allow_eval_overlap`.

    A validation set that repeats most of the training rows is only monitored, since little would be left without them.

    Raises:
        DataError: Such a set would choose the exported checkpoint, stop the run early, or rank a sweep's trials.
    """
    if config.data.allow_eval_overlap:
        return None
    by_prompt = config.objective.spec.row_kind != SUPERVISED
    num_rows = len(np.unique(window.rows))
    is_kept_out = np.ones(len(evaluation.rows), bool)
    for number, source in enumerate(config.data.eval):
        is_in_set = evaluation.weights.sources == number
        copies = ValidationRows.from_table(evaluation.take(is_in_set), by_prompt=by_prompt).find(window)
        num_copies = len(np.unique(window.rows[copies]))
        if num_copies <= _MAX_COPIED_RATIO * num_rows:
            continue
        where = f"data.eval: {format_path(source.path)}"
        problem = f"repeats {num_copies:,} of {num_rows:,} training {'prompts' if by_prompt else 'rows'}"
        if _chooses_model(config, number, is_trial=is_trial):
            raise DataError(
                where,
                f"{problem}, so {config.checkpoint.metric} would pick the model that memorized them best.",
                "Use other rows, or replace data.eval with eval_ratio=0.1. If that's intended, set "
                "allow_eval_overlap=true.",
            )
        logger.warning("%s %s, so its scores show memorization. To validate, use eval_ratio=0.1.", where, problem)
        is_kept_out &= ~is_in_set
    return ValidationRows.from_table(evaluation.take(is_kept_out), by_prompt=by_prompt)


def _chooses_model(config: TrainConfig, number: int, *, is_trial: bool) -> bool:
    """Returns whether the scores on `data.eval[number]` decide which model the run or its sweep ends with."""
    metric = config.checkpoint.metric
    other_losses = [f"eval/{name}/loss" for index, name in enumerate(config.data.eval_names) if index != number]
    is_scored = metric.startswith("eval/") and not TASK_SCORE.fullmatch(metric) and metric not in other_losses
    return is_scored and bool(is_trial or config.exports_best or config.training.early_stopping_patience)


def _flatten(lists: pa.ChunkedArray) -> np.ndarray:
    return np.asarray(pc.list_flatten(lists), np.uint64)
