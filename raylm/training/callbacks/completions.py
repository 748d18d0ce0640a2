"""Sample completions for the report: those of the first prompts of `data.eval`, before and after the training."""

import itertools
import json
import logging
from collections.abc import Callable, Iterable, Iterator

import numpy as np

from raylm.data.batching.batch import PackedBatch
from raylm.data.schema import IGNORE_INDEX
from raylm.data.templates.reasoning import CompletionReader
from raylm.data.templates.resolve import AUTO, find_reasoning_markers
from raylm.errors import first_line
from raylm.models.greedy import generate_greedy_completions, split_last_turn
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

    def __init__(self, batches: Callable[[], Iterable[PackedBatch]]) -> None:
        """batches: returns the evaluation batches of this rank."""
        self._batches = batches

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
        run.heartbeat("generates sample completions")
        module = run.strategy.module
        tokenizer = locate_tokenizer(run.config.model).load()
        reader = CompletionReader(tokenizer, find_reasoning_markers(AUTO, tokenizer, run.config.model.path))
        rows = itertools.islice(_split_conversations(self._batches()), _NUM_SAMPLES)
        module.eval()
        try:
            with use_averaged_weights(run.strategy, run.config), autocast(run.precision, run.strategy.device):
                completions = generate_greedy_completions(module.model, tokenizer, rows, reader.show)
        except Exception as error:  # a few classes of models cannot generate; samples must not end a training
            logger.warning("the report has no sample completions: %s: %s", type(error).__name__, first_line(error))
            return
        finally:
            module.train()
        with run.job.run.completions.open("a", encoding="utf-8") as file:
            file.writelines(
                f"{json.dumps({'step': run.step, **completion}, ensure_ascii=False)}\n" for completion in completions
            )


def _split_conversations(batches: Iterable[PackedBatch]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yields the prompt and the last assistant turn of each conversation without images."""
    for batch in batches:
        ends = batch.seq_lengths.cumsum(0).tolist()
        sequences = list(zip([0, *ends], ends, strict=False))
        if len(batch.digests):  # preference pairs: only the first sequence of each
            sequences = sequences[::2]
        for start, stop in sequences:
            ids = batch.input_ids[0, start:stop].numpy()
            loss_mask = np.append(False, batch.labels[start : stop - 1].numpy() != IGNORE_INDEX)
            parts = split_last_turn(ids, loss_mask)
            if parts and not batch.images:
                yield parts
