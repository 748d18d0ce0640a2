"""Applies `data.sample` and `data.max_rows` to dataset files, and collects the rows in Arrow tables."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice

import numpy as np
import pyarrow as pa

from raylm.config.data import DataConfig
from raylm.data.detection.resolve import SourceFile, read_first_raw_rows
from raylm.data.files.readers import RawRow, read_rows

RAW_SCHEMA = pa.schema(
    [
        ("file", pa.int32()),
        ("index", pa.int64()),
        ("line", pa.int64()),
        ("text", pa.large_string()),
        ("format", pa.string()),
        ("problem", pa.large_string()),
    ]
)
"""Rows as they are read (`RawRow`). `file` is the index of the file."""
BATCH_ROWS = 1024
"""Maximum number of rows that are tokenized together."""
_BATCH_BYTES = 8 * 2**20
MAX_SEARCHED_CHARS = 2**27
_MAX_SEARCHED_FILES = 64
"""Limits on a search through each dataset, so that a large one doesn't delay the first step."""


def read_files(file_indices: Iterable[int], files: Sequence[SourceFile], config: DataConfig) -> Iterator[pa.Table]:
    """Yields the selected rows of files as RAW_SCHEMA, in batches. The last batch of a file can be empty."""
    for file_index, rows in select_rows(file_indices, files, config, uses_first_rows=True):
        batch: list[RawRow] = []
        size = 0
        for row in rows:
            batch.append(row)
            size += len(row.text or "")
            if len(batch) == BATCH_ROWS or size > _BATCH_BYTES:
                yield build_raw_table(file_index, batch)
                batch = []
                size = 0
        yield build_raw_table(file_index, batch)


def select_rows(
    file_indices: Iterable[int], files: Sequence[SourceFile], config: DataConfig, *, uses_first_rows: bool = False
) -> Iterator[tuple[int, Iterator[RawRow]]]:
    """Yields the index of each file with its selected rows, which must be read before the next file.

    `data.max_rows` limits the rows of each dataset.

    Args:
        uses_first_rows: Whether to start with the cached first rows, and only open a file if more are needed.
    """
    num_rows: Counter[int] = Counter()

    def select(file_index: int) -> Iterator[RawRow]:
        file = files[file_index]
        draw = make_sample_generator(config, file_index, file.options.start).random
        rows = _read_after_first_rows(file) if uses_first_rows else read_rows(file.path, file.options)
        sampled = (row for row in rows if row.index < 0 or draw() < config.sample)
        for row in islice(sampled, config.max_rows and config.max_rows - num_rows[file.source]):
            num_rows[file.source] += 1
            yield row

    return ((file_index, select(file_index)) for file_index in file_indices)


def _read_after_first_rows(file: SourceFile) -> Iterator[RawRow]:
    first_rows = read_first_raw_rows(file)
    yield from first_rows
    yield from islice(read_rows(file.path, file.options), len(first_rows), None)


def read_searched_rows(files: Sequence[SourceFile], config: DataConfig) -> Iterator[tuple[int, RawRow]]:
    """Yields (file index, row): all of a small dataset, or the start of evenly spaced files in a large one."""
    for _, group in groupby(range(len(files)), lambda index: files[index].source):
        indices = list(group)
        if config.max_rows is None:
            indices = indices[:: math.ceil(len(indices) / _MAX_SEARCHED_FILES)]
        remaining_chars = 0.0
        for index, rows in select_rows(indices, files, config):
            remaining_chars += MAX_SEARCHED_CHARS * config.sample / min(len(indices), _MAX_SEARCHED_FILES)
            for raw in rows:
                yield index, raw
                remaining_chars -= len(raw.text or "")
                if remaining_chars < 0:
                    break


def make_sample_generator(config: DataConfig, file_index: int, first_index: int) -> np.random.Generator:
    """Returns a random generator that draws one number per row, starting at any row in a file. A row is selected if its
    number is below `data.sample`."""
    return np.random.Generator(np.random.PCG64([config.split_seed, file_index]).advance(first_index))


def build_raw_table(file: int, rows: Sequence[RawRow]) -> pa.Table:
    """Builds a RAW_SCHEMA table from the rows of the file at index `file`."""
    columns = {name: [getattr(row, name) for row in rows] for name in RAW_SCHEMA.names[1:]}
    return pa.table({"file": np.full(len(rows), file), **columns}, schema=RAW_SCHEMA)


def set_file(table: pa.Table, file: int) -> pa.Table:
    """Returns stored rows with their file index updated for this run."""
    return table.set_column(0, RAW_SCHEMA.field("file"), pa.array(np.full(table.num_rows, file, np.int32)))
