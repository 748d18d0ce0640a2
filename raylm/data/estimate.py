"""Estimates a dataset's sequence count and lengths before a run, without Ray.

It uses the first window if that is small or cached, which is exact when there's only one window. Otherwise, it
extrapolates from the first rows of each file.
"""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil, inf
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.batching.split import select_held_out, select_part
from raylm.data.sources.files import get_file_size, get_suffix
from raylm.data.sources.index import PieceSource
from raylm.data.sources.raw_tables import read_files
from raylm.data.sources.readers import count_rows
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.tokenization.piece_tokenizer import PromptOptions, choose_row_tokenizer
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import TokenTable
from raylm.data.tokenization.window_reader import WindowedDataset, WindowReader, open_dataset
from raylm.storage.filesystem import WEB_SCHEMES, get_scheme

SAMPLE_ROWS = 512
"""Number of rows sampled per file. Reduced when there are more than 32 files."""

MAX_SEQUENCES = 2**20
"""Maximum number of sequences in an estimate's table."""


@dataclass(frozen=True, slots=True)
class DatasetEstimate:
    """The sequences of a dataset, exact or estimated.

    Attributes:
        table: All sequences, which may have no tokens. Sequences that were not read are represented by copies of
            others.
        tokenized: Sequences that were read, with their tokens, in the same mix as `table` but without copies.
        report: Counts of the rows that were read.
        source: `cache` or `tokenized` (exact), `window` (estimated from the first of several windows), `sample`
            (estimated from the first rows), or `beginning` (only the first rows, because the size of compressed and
            remote files is unknown).
        scale: Number of sequences that each entry of the table represents.
    """

    table: TokenTable
    tokenized: TokenTable
    report: DataReport
    source: str
    scale: float = 1.0

    @property
    def num_sequences(self) -> int:
        """Estimated number of sequences."""
        return round(len(self.table.lengths) * self.scale)

    @property
    def num_examples(self) -> int:
        """Estimated number of sequences, counting a conversation's turns as one."""
        return round(int(np.count_nonzero(self.table.example_lengths)) * self.scale)

    @property
    def exact(self) -> bool:
        """Whether these are exactly the sequences of the run."""
        return self.source in ("cache", "tokenized")

    @property
    def loss_token_ratio(self) -> float:
        """Fraction of tokens that carry loss."""
        return self.report.loss_tokens / max(1, self.report.tokens)


@dataclass(frozen=True, slots=True)
class _FileSample:
    """The first rows of each file.

    Attributes:
        blocks: The tokenized rows.
        size_factors: For each file, the rows that a run uses per row that was read.
        origin: See `DatasetEstimate.source`.
    """

    blocks: list[pa.Table]
    size_factors: np.ndarray
    origin: str


def estimate_dataset(
    sources: Sequence[SourceConfig],
    config: DataConfig,
    tokenizer_source: TokenizerSource,
    *,
    where: str,
    prompts: PromptOptions | None = None,
) -> DatasetEstimate:
    """Estimates datasets, and rejects the same rows as a run.

    Args:
        where: `data.train` or `data.eval`, for messages.
        prompts: Reads the rows as prompts.

    Raises:
        DataError: The data can't be read or used.
        ModelError: The tokenizer or its template can't be used.
    """
    files = list_files(sources, by_line=prompts is not None, accepts_images=tokenizer_source.accepts_images)
    if where == "data.eval":
        config = config.model_copy(update={"train_ratio": 1.0})
    with tempfile.TemporaryDirectory(prefix="raylm-rows-") as folder:
        scratch = Path(folder)
        if PieceSource(tuple(files), config, scratch).is_quick():
            dataset = open_dataset(
                sources,
                files,
                config,
                tokenizer_source,
                scratch=scratch,
                in_one_window=where == "data.eval",
                prompts=prompts,
            )
            reader = WindowReader(dataset, "raylm-plan")
            if reader.is_quick(0):
                return _estimate_from_window(reader, dataset, config, where=where)
    row_tokenizer = choose_row_tokenizer(files, config, tokenizer_source, tokenizer_source.load(), prompts)
    sample = _sample_files(files, config, row_tokenizer)
    return _estimate_from_sample(sample, sources, files, config, where=where)


def _estimate_from_window(
    reader: WindowReader, dataset: WindowedDataset, config: DataConfig, *, where: str
) -> DatasetEstimate:
    num_windows = len(dataset.windows)
    table, report = reader.read(0)
    report.check(
        where,
        on_bad_row=config.on_bad_row,
        max_bad_ratio=config.max_bad_ratio if num_windows == 1 else 1,
        is_partial=num_windows > 1,
    )
    if config.eval_ratio:
        table = table.take(~select_held_out(table, config.eval_ratio)[0].find(table))
    if config.train_ratio < 1:
        table = table.take(select_part(table, config.train_ratio, seed=config.split_seed))
    if num_windows > 1:
        return DatasetEstimate(table, table, report, "window", dataset.estimate_scale(table))
    return DatasetEstimate(table, table, report, "tokenized" if reader.num_tokenized else "cache")


def _estimate_from_sample(
    sample: _FileSample,
    sources: Sequence[SourceConfig],
    files: Sequence[SourceFile],
    config: DataConfig,
    *,
    where: str,
) -> DatasetEstimate:
    is_exact = sample.origin == "tokenized"
    table, report = make_table(sample.blocks, files, sources)
    # The fraction of bad rows may be lower in the rest of large files, but a malformed row may stop the run.
    if is_exact:
        report.check(where, on_bad_row=config.on_bad_row, max_bad_ratio=config.max_bad_ratio)
    elif config.sample == 1:
        report.check(where, on_bad_row=config.on_bad_row, max_bad_ratio=1)
    else:  # the run may not select the malformed row
        report.check(where, on_bad_row="quarantine", max_bad_ratio=1)
    selected = np.arange(len(table.lengths))
    scale = 1.0
    if not is_exact:
        file_of_sequence = np.asarray(table.stored["file"])
        parts = [np.flatnonzero(file_of_sequence == number) for number in range(len(files))]
        sizes = [len(part) * factor for part, factor in zip(parts, sample.size_factors, strict=True)]
        scale = max(1.0, sum(sizes) / MAX_SEQUENCES)
        selected = np.concatenate(
            [np.resize(part, ceil(size / scale)) for part, size in zip(parts, sizes, strict=True)]
        )
        if config.max_rows is not None:
            parts = [selected[table.weights.sources[selected] == number] for number in range(len(sources))]
            selected = np.concatenate([part[: ceil(config.max_rows / scale)] for part in parts])
    if config.eval_ratio:
        is_evaluated = select_held_out(table, config.eval_ratio)[0].find(table)
        selected = selected[~is_evaluated[selected]]
    tokenized = _thin_out(table, np.bincount(selected, minlength=len(table.lengths)))
    table = replace(table, stored=table.stored.drop_columns(["input_ids", "loss_mask", "images"])).take(selected)
    if config.train_ratio < 1:
        table = table.take(select_part(table, config.train_ratio, seed=config.split_seed))
    return DatasetEstimate(table, tokenized, report, sample.origin, scale)


def _thin_out(table: TokenTable, counts: np.ndarray) -> TokenTable:
    """Samples rows with probability proportional to `counts`, which has shape (sequences,)."""
    draws = np.random.default_rng(0).random(len(counts))[table.rows]
    return table.take(draws * counts.max(initial=0) < counts)


def _sample_files(
    files: Sequence[SourceFile], config: DataConfig, row_tokenizer: RowTokenizer | PromptReader
) -> _FileSample:
    """Tokenizes the first rows of each file, and estimates how much larger the file is."""
    sample_rows = max(8, min(SAMPLE_ROWS, 32 * SAMPLE_ROWS // len(files)))
    source_of_file = np.array([file.source for file in files])
    num_rows = np.zeros(len(files))
    blocks: list[pa.Table] = []
    size_factors = np.full(len(files), config.sample)
    origin = "tokenized" if config.sample == 1 else "sample"
    for number, file in enumerate(files):
        remaining_rows = (config.max_rows or inf) - (num_rows * size_factors)[source_of_file == file.source].sum()
        if remaining_rows <= 0:
            continue  # the run does not read this file
        max_rows = sample_rows
        if config.sample == 1:
            max_rows = ceil(min(sample_rows, remaining_rows))
        sample_config = config.model_copy(update={"sample": 1.0, "max_rows": max_rows})
        raw_tables = list(read_files([number], files, sample_config))
        blocks += [row_tokenizer.tokenize(raw) for raw in raw_tables]
        num_rows[number] = sum(raw.num_rows for raw in raw_tables)
        if num_rows[number] < sample_rows:
            continue  # all rows that the run uses from this file
        size = get_file_size(file.path)
        if origin == "tokenized":
            origin = "sample"
        rows = file.options
        has_footer = get_suffix(file.path) == ".parquet" and get_scheme(file.path) not in WEB_SCHEMES
        if has_footer or rows.start or rows.stop:
            size_factors[number] *= ((rows.stop or count_rows(file.path, rows)) - rows.start) / sample_rows
        elif size is None:
            origin = "beginning"
        else:
            read_bytes = sum(pc.sum(pc.binary_length(raw["text"])).as_py() or 0 for raw in raw_tables)
            size_factors[number] *= max(1, size / max(1, read_bytes))
    return _FileSample(blocks, size_factors, origin)
