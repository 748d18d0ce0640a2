"""Prefetches micro-batches: background threads plan them, read them and decode their images.

Each worker decodes its own images, because pixels need many times the memory of a JPEG file. Almost all of the time is
spent in Pillow and NumPy, where threads run in parallel.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.data.batching.micro_batches import MicroBatch
from raylm.data.batching.reader import StepRows
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError

if TYPE_CHECKING:
    from transformers import ProcessorMixin

THREADS = 4
"""Number of prefetch threads per worker."""
STEPS_AHEAD = 1
"""Kept low because decoded images take a lot of memory."""
MODEL_INPUTS = ("pixel_values", "pixel_attention_mask", "image_grid_thw")

PlanMicroBatches = Callable[[StepRows], Sequence[MicroBatch]]
"""Returns one rank's micro-batches in a step."""


class BatchReader:
    """Reads the tokens and images of micro-batches.

    Args:
        model_config: The model whose processor prepares images. The processor is loaded at the first image.
    """

    def __init__(self, model_config: ModelConfig) -> None:
        self._model_config = model_config
        self._tokens_lock = threading.Lock()

    def read(self, steps: Iterable[StepRows], plan: PlanMicroBatches) -> Iterator[list[PackedBatch]]:
        """Yields each step's micro-batches, in order. Raises a step's DataError only after all earlier steps."""
        pending: deque[Future[Iterator[PackedBatch]]] = deque()
        for future in self._submit(steps, plan):
            pending.append(future)
            if len(pending) > STEPS_AHEAD:
                yield list(pending.popleft().result())
        while pending:
            yield list(pending.popleft().result())

    def _submit(self, steps: Iterable[StepRows], plan: PlanMicroBatches) -> Iterator[Future[Iterator[PackedBatch]]]:
        try:
            for step in steps:
                yield self._threads.submit(self._start_reading, step, plan)
        except DataError as error:
            failed: Future[Iterator[PackedBatch]] = Future()
            failed.set_exception(error)
            yield failed

    def _start_reading(self, step: StepRows, plan: PlanMicroBatches) -> Iterator[PackedBatch]:
        with self._tokens_lock:
            micro_batches = plan(step)
        return self._threads.map(partial(self._read, step), micro_batches)

    def _read(self, step: StepRows, planned: MicroBatch) -> PackedBatch:
        # Arrow releases the GIL for each sequence. Threads that pass it back and forth need four times the CPU time.
        with self._tokens_lock:
            sequences = gather_sequences(step.table, step.rows[planned.members])
            tokens = collate(sequences.input_ids, sequences.loss_masks, as_tree=planned.is_tree)
        batch = replace(
            tokens,
            step=step.step,
            eval_set=step.epoch,
            rows=sequences.rows,
            digests=sequences.digests,
            margins_or_labels=torch.from_numpy(sequences.margins_or_labels),
            images=self.load_pixels(sequences.images),
        )
        return batch.pin_memory() if torch.cuda.is_available() else batch

    def load_pixels(self, images: list[str]) -> dict[str, Tensor]:
        """Returns the model inputs for a batch's images, or an empty dict if there are none.

        Args:
            images: URIs as `load_image` accepts them.

        Raises:
            DataError: An image cannot be read or has changed.
        """
        if not images:
            return {}
        from raylm.data.formats.images import load_image
        from raylm.data.problems import RowProblem

        try:
            loaded = [load_image(image) for image in images]
        except RowProblem as problem:
            raise DataError("data.train and data.eval", problem.problem, problem.remedy) from None
        inputs = self._processor.image_processor([loaded], return_tensors="pt")
        return {name: inputs[name] for name in MODEL_INPUTS if name in inputs}

    def make_blank_image_batch(self) -> PackedBatch:
        """Returns an unlabeled batch with a small image's tokens and pixels."""
        from PIL import Image

        from raylm.models.tokenizer import get_placeholder_token

        processor = self._processor
        inputs = processor(
            text=[get_placeholder_token(processor)], images=[[Image.new("RGB", (32, 32))]], return_tensors="pt"
        )
        ids = inputs["input_ids"][0].numpy()
        images = {name: inputs[name] for name in MODEL_INPUTS if name in inputs}
        return replace(collate([ids], [np.zeros(len(ids), bool)]), images=images)

    @cached_property
    def _threads(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(max_workers=THREADS, thread_name_prefix="reader")

    @cached_property
    def _processor(self) -> "ProcessorMixin":
        from raylm.models.tokenizer import load_processor

        model_config = self._model_config
        return load_processor(
            model_config.path,
            revision=model_config.revision,
            trust_remote_code=model_config.trust_remote_code,
            image_options=model_config.image_processor,
        )
