"""Estimates a dataset's sequence count and lengths before a run, without Ray.

Rows are counted with training's own index, which a run then finds in the cache. Their lengths come from a
sample, unless the dataset is small or its tokens are cached. Only a very large one isn't counted in full.
"""

import logging
import math
import tempfile
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Literal

import numpy as np

from raylm.data.batching.split import resolve_ratio, select_held_out, select_part
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.streaming.parquet import is_read_in_place
from raylm.data.streaming.window_reader import WindowReader, split_into_windows
from raylm.data.streaming.windows import sample_rows
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.table import TokenTable
from raylm.utils.formatting import format_count
from raylm.utils.threads import map_in_threads

logger = logging.getLogger(__name__)

SAMPLE_ROWS = 2048
MAX_COUNTED_BYTES = 2**29
"""How much of a dataset is read to count its rows, unless a single file is larger. A web URL counts as this much."""
_QUICK_BYTES = 2**24
_REMOTE_FOOTER_BYTES = 2**23


@dataclass(frozen=True, slots=True)
class DatasetEstimate:
    """The sequences of a dataset, exact or estimated.

    Attributes:
        table: The sequences that were read. Its weights make up for datasets that were sampled more densely.
        report: Counts of the rows that were read.
        source: `cache` or `tokenized` (exact), `sample` (all rows were counted, and some tokenized), or `files` (only
            some of the files were counted).
        scales: (datasets,) how many of its dataset's sequences each one in the table represents.
    """

    table: TokenTable
    report: DataReport
    source: Literal["cache", "tokenized", "sample", "files"]
    scales: np.ndarray

    @property
    def scale(self) -> float:
        """How many times larger an epoch is than the weighted table."""
        return float(self.scales.max())

    @property
    def num_sequences(self) -> int:
        """Estimated number of sequences."""
        return round(self.scales[self.table.weights.sources].sum())

    @property
    def num_examples(self) -> int:
        """Estimated number of sequences, counting a conversation's turns as one."""
        return round(float(self.scales @ self.table.count_examples()))

    @property
    def exact(self) -> bool:
        """Whether these are exactly the sequences of the run."""
        return self.source in ("cache", "tokenized")

    @property
    def loss_token_ratio(self) -> float:
        """Fraction of tokens that carry loss."""
        table = self.table
        return table.sum_weighted(np.asarray(table.stored["loss_tokens"])) / (table.sum_weighted(table.lengths) or 1)


def estimate_dataset(dataset: FileDataset, *, is_validation: bool = False) -> DatasetEstimate:
    """Estimates the sequences that a run gets from a dataset, and rejects the same rows.

    Raises:
        DataError: The data can't be read or used.
        ModelError: The tokenizer or its template can't be used.
    """
    config = dataset.config
    files, factors = _select_counted_files(dataset)
    with tempfile.TemporaryDirectory(prefix="raylm-rows-") as folder:
        counted = dataset.copy_with(files=tuple(files))
        windowed = split_into_windows(counted, Path(folder), in_one_window=is_validation, uses_ray="never")
        has_all_files = len(files) == len(dataset.files)
        is_whole = has_all_files and len(windowed.windows) == 1 and WindowReader(windowed, "raylm-plan").is_quick(0)
        if windowed.pieces and not is_whole:
            sample = sample_rows(windowed.pieces, files, max_rows=SAMPLE_ROWS, max_bytes=config.piece_bytes)
            windowed = replace(windowed, windows=[sample, []], caches={})
        reader = WindowReader(windowed, "raylm-plan")
        table, report = reader.read(0)
    max_bad_ratio = config.max_bad_ratio if is_whole else 1
    report.check(dataset.setting, on_bad_row=config.on_bad_row, max_bad_ratio=max_bad_ratio, is_partial=not is_whole)
    if config.eval_ratio:
        ratio = config.eval_ratio
        if not is_whole:
            ratio = resolve_ratio(ratio, np.dot(factors, windowed.estimate_examples(table)))
        table = table.take(~select_held_out(table, ratio)[0].find(table))
    if config.train_ratio < 1 and not is_validation:
        table = table.take(select_part(table, config.train_ratio, seed=config.split_seed))
    if is_whole:
        return DatasetEstimate(table, report, "tokenized" if reader.num_tokenized else "cache", np.ones(len(factors)))
    counts = np.array(table.count_examples())
    scales = np.where(counts, factors * windowed.estimate_examples(table) / counts.clip(min=1), 1.0)
    weights = replace(table.weights, by_source=table.weights.by_source * scales / scales.max())
    return DatasetEstimate(replace(table, weights=weights), report, "sample" if has_all_files else "files", scales)


def _select_counted_files(dataset: FileDataset) -> tuple[list[SourceFile], list[float]]:
    """Returns evenly spaced files of each dataset, or all of them, and how many times larger each dataset is."""
    if dataset.config.max_rows:  # which limits what's read
        return list(dataset.files), [1.0] * len(dataset.sources)
    counted: list[SourceFile] = []
    factors = []
    for _, group in groupby(dataset.files, lambda file: file.source):
        files = list(group)
        sizes = [
            MAX_COUNTED_BYTES if size is None else size or 1
            for size in map_in_threads(lambda file: file.location.find_size(), files)
        ]
        cost = sum(map(_estimate_cost, files, sizes))
        step = min(len(files), math.ceil(cost / MAX_COUNTED_BYTES))
        chosen = slice(step // 2, None, step)
        counted += files[chosen]
        factors.append(sum(sizes) / sum(sizes[chosen]))
        if cost > _QUICK_BYTES:
            logger.info("%s: counting the rows in %s", dataset.setting, format_count(len(files[chosen]), "file"))
    return counted, factors


def _estimate_cost(file: SourceFile, size: int) -> int:
    """Returns how many bytes could be read in the time it takes to count a file's rows. Parquet has a footer."""
    if not is_read_in_place(file.path):
        return size
    return 1 if file.location.is_on_disk else min(size, _REMOTE_FOOTER_BYTES)
