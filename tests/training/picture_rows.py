"""Tokenized rows with pictures, for vision-language models."""

import json
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np

from examples.vision.tiny import write_data
from raylm.config.data import DataConfig
from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch
from raylm.data.batching.prefetch import BatchReader
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import list_files
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import TokenTable
from tests.support.worker_data import build_table
from tests.trainer.support import Rows


@cache
def open_reader(model: Path) -> BatchReader:
    """Returns the reader of this process. It has a lock, so it cannot be sent to a rank with the rows."""
    return BatchReader(ModelConfig(path=str(model)))


class PictureRows(Rows):
    """Questions about pictures, and some rows without any."""

    def __init__(self, model: Path, folder: Path) -> None:
        data = write_data(folder, 16)
        with data.open("a") as file:
            for number in range(4):
                chat = [{"role": "user", "content": "What?"}, {"role": "assistant", "content": f"left {number}"}]
                file.write(json.dumps({"messages": chat}) + "\n")
        section = DataConfig(train=str(data), max_seq_len=64)
        files = list_files(section.train)
        rows = FileDataset(tuple(files), section, model=TokenizerSource(str(model), "m")).row_tokenizer
        (table,) = (rows.tokenize(raw) for raw in read_files([0], files, section))
        self.ids = [np.array(ids, np.int32) for ids in table["input_ids"].to_pylist()]
        self.masks = [np.array(mask) for mask in table["loss_mask"].to_pylist()]
        self.images = [images or [] for images in table["images"].to_pylist()]
        self.lengths = np.array([len(ids) for ids in self.ids], np.int32)
        self._model = model

    def batch(self, rows: Iterable[int]) -> PackedBatch:
        """See Rows."""
        chosen = list(rows)
        images = [image for row in chosen for image in self.images[row]]
        return replace(super().batch(chosen), images=open_reader(self._model).load_pixels(images))

    def to_table(self) -> TokenTable:
        """See Rows."""
        rows = zip(self.ids, self.masks, self.images, strict=True)
        return build_table(
            {"input_ids": ids, "loss_mask": mask, "images": images or None} for ids, mask, images in rows
        )
