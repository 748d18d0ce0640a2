"""Generates the report's sample completions from the first `data.eval` prompts, before and after training."""

import itertools
import json
import logging
from collections.abc import Iterator
from functools import partial

import numpy as np

from raylm.data.templates.reasoning import CompletionReader
from raylm.data.templates.resolve import AUTO, find_reasoning_markers
from raylm.data.tokenization.table import TokenTable, gather_sequences
from raylm.errors import first_line
from raylm.models.greedy import build_samples, generate_greedy_tokens, split_last_turn
from raylm.objectives.load import locate_tokenizer
from raylm.runs.control import REQUESTED
from raylm.training.callbacks.base import Callback, Run
from raylm.training.callbacks.ema import use_averaged_weights
from raylm.utils.device import autocast

logger = logging.getLogger(__name__)

_NUM_SAMPLES = 5


class SampleCompletions(Callback):
    """Writes greedy completions for the first rows of `data.eval` before the first step and after the last one.

    Only rank 0 generates, so it needs all weights.
    """

    def __init__(self, table: TokenTable) -> None:
        """Takes the evaluation rows, which supply the prompts."""
        self._table = table

    def start(self, run: Run) -> None:
        """Writes the completions of the base model, unless the run resumes."""
        if run.step == 0:
            run.job.run.completions.unlink(missing_ok=True)
            self._write_completions(run)

    def save(self, run: Run) -> None:
        """Writes the completions of the trained model, after the last step."""
        if run.is_over and run.stopped != REQUESTED:
            self._write_completions(run)

    def _write_completions(self, run: Run) -> None:
        run.heartbeat("is generating sample completions")
        module = run.strategy.module
        tokenizer = locate_tokenizer(run.config.model).load()
        reader = CompletionReader(tokenizer, find_reasoning_markers(AUTO, tokenizer, run.config.model.path))
        rows = itertools.islice(_split_conversations(self._table), _NUM_SAMPLES)
        module.eval()
        try:
            with use_averaged_weights(run.strategy, run.config), autocast(run.precision, run.strategy.device):
                generate = partial(generate_greedy_tokens, module.model)
                completions = build_samples(generate, tokenizer, rows, reader.show)
        except Exception as error:  # a few model classes can't generate, and that must not end the run
            logger.warning("the report has no sample completions: %s: %s", type(error).__name__, first_line(error))
            return
        finally:
            module.train()
        with run.job.run.completions.open("a", encoding="utf-8") as file:
            file.writelines(
                f"{json.dumps({'step': run.step, **completion}, ensure_ascii=False)}\n" for completion in completions
            )


def _split_conversations(table: TokenTable) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields the prompt and the last assistant turn of each conversation without images, or of a pair's first side."""
    for last_of_row in np.flatnonzero(np.diff(table.rows, append=-1)):
        sequences = gather_sequences(table, np.array([last_of_row]))
        parts = split_last_turn(sequences.input_ids[0], sequences.loss_masks[0])
        if parts and not sequences.images:
            yield parts
