"""Chooses a snapshot's columns from an object's first rows, before any row is saved where others can read it.

An object is read only once, so a Ray Dataset's tasks are already running by then. They send their rows to the driver
until it has published its choice.
"""

import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from raylm.data.copies.columns import ColumnFilter, RowReader
from raylm.data.detection.resolve import NUM_FIRST_ROWS
from raylm.data.files.readers import RawRow
from raylm.data.files.table_rows import JSON_COLUMN
from raylm.data.snapshots.chunks import Chunk
from raylm.errors import RaylmError

FindReaders = Callable[[str], Sequence[RowReader]]
"""Checks a file with an object's first rows as the command would, and returns every way in which it reads them."""

_MAX_ROWS = 20_001
"""One more than any check of a dataset's columns looks at."""
_MAX_BYTES = 32 * 2**20


@dataclass(frozen=True, slots=True)
class FirstRows:
    """The chunks that an object starts with. `is_whole` if it has no others."""

    chunks: list[Chunk]
    is_whole: bool

    @classmethod
    def take(cls, chunks: Iterator[Chunk]) -> "FirstRows":
        """Reads as many chunks as the checks need."""
        taken = []
        num_rows = 0
        num_bytes = 0
        for chunk in chunks:
            taken.append(chunk)
            num_rows += chunk.digest.num_rows
            num_bytes += chunk.num_bytes
            if num_rows >= _MAX_ROWS or num_bytes >= _MAX_BYTES:
                return cls(taken, is_whole=False)
        return cls(taken, is_whole=True)

    def fit_filter(self, where: str, find_readers: FindReaders) -> ColumnFilter:
        """Returns the filter for the whole object. In the errors of `find_readers`, `where` replaces the file."""
        texts = list(islice((line.decode() for chunk in self.chunks for line in chunk.read_lines()), _MAX_ROWS))
        with tempfile.TemporaryDirectory(prefix="raylm-rows-") as folder:
            file = str(Path(folder, f"{where}.parquet").resolve())
            pq.write_table(pa.table({JSON_COLUMN: texts}), file, row_group_size=NUM_FIRST_ROWS)
            try:
                readers = find_readers(file)
            except RaylmError as error:
                error.where = error.where.replace(file, where)
                error.problem = error.problem.replace(file, where)
                error.replace_remedy(error.remedy.replace(file, where))
                raise
        return ColumnFilter.fit(readers, (RawRow(0, 0, text) for text in texts[:NUM_FIRST_ROWS]))


class FilterMailbox:
    """Passes a filter from the driver to tasks that have already started, through a named actor."""

    def __init__(self) -> None:
        self.name = f"raylm-columns-{uuid.uuid4().hex}"

    def publish(self, column_filter: ColumnFilter) -> Any:
        """Returns the actor, which ends when it's no longer referenced."""
        import ray

        class Holder:
            def get(self) -> ColumnFilter:
                return column_filter

        return ray.remote(Holder).options(name=self.name, num_cpus=0).remote()

    def fetch(self) -> ColumnFilter | None:
        """Returns the filter, or None if it isn't there yet, or its node was lost."""
        import ray

        try:
            column_filter: ColumnFilter = ray.get(ray.get_actor(self.name).get.remote())
        except (ValueError, ray.exceptions.RayActorError):
            return None
        return column_filter
