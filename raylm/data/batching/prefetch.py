"""Reads micro-batches and decodes their images in threads, ahead of the training step.

Each worker reads its own, because pixels need many times the memory of a JPEG file. Almost all of the time is spent in
Ray, Pillow and NumPy, where threads run in parallel.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.data.batching.reader import BatchIndices
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError
from raylm.models.folder import resolve_model_folder

THREADS = 4
"""Number of threads of a worker, and of micro-batches that are read ahead."""
MODEL_INPUTS = ("pixel_values", "pixel_attention_mask", "image_grid_thw")


class BatchReader:
    """Reads the tokens and images of micro-batches."""

    def __init__(self, section: ModelConfig) -> None:
        """section: the model, whose processor is loaded for the first image."""
        self._section = section

    def read(self, batches: Iterable[BatchIndices]) -> Iterator[PackedBatch]:
        """Yields the batches, in order."""
        waiting: deque[Future[PackedBatch]] = deque()
        for batch in batches:
            waiting.append(self._threads.submit(self._read, batch))
            if len(waiting) > THREADS:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()

    def _read(self, batch: BatchIndices) -> PackedBatch:
        found = gather_sequences(batch.table, batch.rows)
        read = replace(
            collate(found.input_ids, found.loss_masks),
            step=batch.step,
            eval_set=batch.epoch,
            rows=found.rows,
            digests=found.digests,
            margins_or_labels=torch.from_numpy(found.margins_or_labels),
            group_sizes=(2,) * len(found.margins_or_labels),
            images=self.load_pixels(found.images),
        )
        return read.pin_memory() if torch.cuda.is_available() else read

    def load_pixels(self, images: list[str]) -> dict[str, Tensor]:
        """Returns the arguments of the model for the images of a batch, none without images. images: see
        data.images.load_image. Raises DataError if an image cannot be read or has changed."""
        if not images:
            return {}
        from raylm.data.formats.images import load_image
        from raylm.data.schema import RowProblem

        try:
            loaded = [load_image(image) for image in images]
        except RowProblem as problem:
            raise DataError("data.train and data.eval", problem.problem, problem.remedy) from None
        inputs = self._processor.image_processor([loaded], return_tensors="pt")
        return {name: inputs[name] for name in MODEL_INPUTS if name in inputs}

    def make_blank_image_batch(self) -> PackedBatch:
        """Returns a batch with the tokens and the pixels of a small image, without labels."""
        from PIL import Image

        from raylm.data.formats.images import get_placeholder_token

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
    def _processor(self) -> Any:
        from raylm.models.tokenizer import load_processor

        section = self._section
        folder = resolve_model_folder(section.path, section.revision)
        return load_processor(folder, revision=section.revision, trust_remote_code=section.trust_remote_code)
