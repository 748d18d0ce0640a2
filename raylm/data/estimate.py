"""Determines the number and lengths of the sequences of a dataset before a run, without Ray.

They come from the cache of an earlier run, from tokenizing all rows if the files are small, or else from the first rows
of each file. The last is an estimate, which assumes that the other rows are similar.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.batching.split import select_eval_sequences
from raylm.data.sources.files import get_file_size
from raylm.data.sources.resolve import SourceFile, count_unused_records, list_files
from raylm.data.tokenization.cache import Cache
from raylm.data.tokenization.pipeline import SMALL_BYTES, TokenizerSource, build_row_tokenizer, find_cache, read_files
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA, RowTokenizer
from raylm.data.tokenization.table import TokenTable
from raylm.utils.filesystem import get_scheme

SAMPLE_ROWS = 512
"""Number of rows per file that an estimate reads. With more than 32 files, it is lower."""

MAX_SEQUENCES = 2**20
"""Maximum number of rows in the table of an estimate."""


@dataclass(frozen=True, slots=True)
class DatasetEstimate:
    """Result of a survey.

    table: all sequences, without tokens. Sequences that were not read are represented by copies of others. report:
    counts of the rows that were read. source: `cache` or `tokenized` (exact), `sample` (estimated), or `beginning`
    (only the first rows, because the size of compressed files and addresses is unknown). scale: number of sequences
    that each entry of the table represents.
    """

    table: TokenTable
    report: DataReport
    source: str
    scale: float = 1.0

    @property
    def num_sequences(self) -> int:
        """Estimated number of sequences."""
        return round(len(self.table.lengths) * self.scale)

    @property
    def exact(self) -> bool:
        """Whether these are exactly the sequences of the run."""
        return self.source in ("cache", "tokenized")

    @property
    def loss_token_ratio(self) -> float:
        """Fraction of tokens that carry loss."""
        return self.report.loss_tokens / max(1, self.report.tokens)


def estimate_dataset(
    sources: Sequence[SourceConfig], section: DataConfig, source: TokenizerSource, *, seed: int, where: str
) -> DatasetEstimate:
    """Reads datasets and rejects the same rows as `tokenize_files`. where: `data.train` or `data.eval`, for messages.

    Raises DataError and ModelError.
    """
    files = list_files(sources)
    count_unused_records(files)
    tokenizer = source.load()
    cache = find_cache(files, section, source, tokenizer, seed)
    cached = _read_cached_heads(cache) if cache else None
    sizes = [get_file_size(file.path) for file in files]
    is_small = None not in sizes and sum(size or 0 for size in sizes) <= SMALL_BYTES
    times = np.ones(len(files))
    origin = "tokenized"
    if cached is not None:
        heads = cached
        origin = "cache"
    elif is_small:
        rows = build_row_tokenizer(files, section, source, tokenizer)
        heads = [_head(rows, raw) for raw in read_files(range(len(files)), files, section, seed)]
    else:
        heads, times, origin = _sample_files(files, section, build_row_tokenizer(files, section, source, tokenizer))
    is_exact = origin in ("cache", "tokenized")
    table, report = make_table(heads, files, sources)
    # The share of bad rows may be lower in the rest of large files, but a malformed row stops the run anywhere.
    on_bad_row = section.on_bad_row if is_exact or section.sample == 1 else "quarantine"
    report.check(where, on_bad_row=on_bad_row, max_bad_ratio=section.max_bad_ratio if is_exact else 1)
    chosen = np.arange(len(table.lengths))
    scale = 1.0
    if not is_exact:
        file_of_block = np.array([head["file"][0].as_py() if head.num_rows else 0 for head in heads])
        file = file_of_block[table.blocks]
        parts = [np.flatnonzero(file == number) for number in range(len(files))]
        scale = max(1.0, sum(len(part) * times[number] for number, part in enumerate(parts)) / MAX_SEQUENCES)
        repeated = [np.resize(part, ceil(len(part) * times[number] / scale)) for number, part in enumerate(parts)]
        chosen = np.concatenate(repeated)
        if section.max_rows is not None:
            parts = [chosen[table.weights.sources[chosen] == number] for number in range(len(sources))]
            chosen = np.concatenate([part[: ceil(section.max_rows / scale)] for part in parts])
    if section.eval_ratio:
        is_evaluated = select_eval_sequences(table, section.eval_ratio, seed=seed)
        chosen = chosen[~is_evaluated[chosen]]
    return DatasetEstimate(table.take(chosen), report, origin, scale)


def _read_cached_heads(cache: Cache) -> list[pa.Table] | None:
    """Returns the blocks of a cache entry without their tokens; None if it is absent or damaged."""
    try:
        shards = cache.list_shards()
        return None if shards is None else [cache.read(shard, HEAD_SCHEMA.names) for shard in shards]
    except (OSError, ValueError, KeyError):
        return None  # a run would tokenize again


def _sample_files(
    files: Sequence[SourceFile], section: DataConfig, rows: RowTokenizer
) -> tuple[list[pa.Table], np.ndarray, str]:
    """Tokenizes the first rows of each file. Returns them, the factor by which each file is larger, and the kind of
    estimate."""
    sample_rows = max(8, min(SAMPLE_ROWS, 32 * SAMPLE_ROWS // len(files)))
    source_of_file = np.array([file.source for file in files])
    num_rows = np.zeros(len(files))
    heads: list[pa.Table] = []
    times = np.full(len(files), section.sample)
    origin = "tokenized" if section.sample == 1 else "sample"
    for number, file in enumerate(files):
        left = (section.max_rows or inf) - (num_rows * times)[source_of_file == file.source].sum()
        if left <= 0:
            continue  # the run does not read this file
        max_rows = ceil(min(sample_rows, left)) if section.sample == 1 else sample_rows
        first_rows = section.model_copy(update={"sample": 1.0, "max_rows": max_rows})
        read = list(read_files([number], files, first_rows, 0))
        heads += [_head(rows, raw) for raw in read]
        num_rows[number] = sum(raw.num_rows for raw in read)
        if num_rows[number] < sample_rows:
            continue  # all rows that the run uses from this file
        size = get_file_size(file.path)
        origin = "sample" if origin == "tokenized" else origin
        if Path(file.path).suffix == ".parquet" and not get_scheme(file.path):
            import pyarrow.parquet as pq

            times[number] *= pq.ParquetFile(file.path).metadata.num_rows / sample_rows
        elif size is None:
            origin = "beginning"
        else:
            read_bytes = sum(pc.sum(pc.binary_length(raw["text"])).as_py() or 0 for raw in read)
            times[number] *= max(1, size / max(1, read_bytes))
    return heads, times, origin


def _head(rows: RowTokenizer, raw: pa.Table) -> pa.Table:
    return rows.tokenize(raw).select(HEAD_SCHEMA.names)
