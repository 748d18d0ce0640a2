"""Reads a job's unfinished rows in batches.

A row is only passed on once its file is known to still have the version that the job started with, so no result ever
comes from another version. That costs one look at the file for every 16 MiB of rows.
"""

import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass
from functools import cached_property
from typing import Any, TypedDict

from raylm.data.detection.resolve import SourceFile
from raylm.data.files.cells import Cells, read_cells
from raylm.data.files.readers import SHEET_SUFFIXES, WORKBOOK_SUFFIXES, RawRow, read_rows
from raylm.data.files.table_rows import convert_row, dump_row
from raylm.data.files.workbooks import SheetCell
from raylm.errors import DataError
from raylm.inference.answers import Line, read_own_values
from raylm.inference.fingerprint import read_file_versions
from raylm.storage.filesystem import format_path, get_suffix

PROMPTS = -1
"""A stand-in file number for typed prompts, which don't come from a file."""
MAX_LOCAL_ROWS = 10_000
"""A larger job is worth Ray's start even on one machine, since Ray Data reads ahead and replaces a dead engine."""
_BATCH_BYTES = 8 * 2**20
_CHECKED_BYTES = 16 * 2**20
_ROW_BYTES = 256
"""About the memory that a row takes besides its text."""


@dataclass(frozen=True, slots=True)
class InputRow(RawRow):
    """A row whose `cells` hold the user's values as JSON, wherever `text` doesn't."""

    cells: str = ""

    def read_values(self) -> Line:
        """Returns the values that the output keeps."""
        return read_own_values(self.cells or self.text or "")


class RowBatch(TypedDict):
    """Consecutive rows of an input file, from position `start`."""

    file: int
    start: int
    rows: list[tuple[Any, ...]]
    """The fields of each InputRow."""
    num_rows: int
    """The file's number of rows in its last batch, and -1 in the others."""


@dataclass(frozen=True)
class JobInput:
    """A job's rows: its typed prompts and then its files, up to `max_rows` in all."""

    files: Sequence[SourceFile]
    prompts: Sequence[str] = ()
    max_rows: int | None = None

    @property
    def numbers(self) -> list[int]:
        """The numbers of the files, in order."""
        return list(range(PROMPTS if self.prompts else 0, len(self.files)))

    @cached_property
    def num_first_rows(self) -> int:
        """The number of rows, but counting stops above MAX_LOCAL_ROWS. See `read_rows` for errors."""
        rows = itertools.chain.from_iterable(map(self.read_rows, self.numbers))
        return sum(1 for _ in itertools.islice(itertools.islice(rows, self.max_rows), MAX_LOCAL_ROWS + 1))

    def is_large(self, min_rows: float) -> bool:
        """Returns whether there are at least `min_rows` rows, or more than MAX_LOCAL_ROWS."""
        return self.num_first_rows >= min(min_rows, MAX_LOCAL_ROWS + 1)

    def read_rows(self, number: int) -> Iterator[RawRow]:
        """Yields a file's rows. Raises DataError if it can't be read to its end, since any number may be missing."""
        if number == PROMPTS:
            yield from (RawRow(index, 0, json.dumps({"text": text})) for index, text in enumerate(self.prompts))
            return
        file = self.files[number]
        for row in read_rows(file.path, file.options):
            if row.unread:
                raise DataError(format_path(file.path), row.problem, "Run the command again to continue.")
            if row.index < 0:
                raise DataError(format_path(file.path), row.problem, "Repair the file, or leave it out.")
            yield row


@dataclass(frozen=True, slots=True)
class BatchReader:
    """Reads the rows that have no result yet, in this process or in a Ray task.

    Attributes:
        versions: The files' versions from the job's fingerprint.
        done: File number -> its finished rows, as sorted ranges [start, stop).
    """

    input: JobInput
    versions: Mapping[str, str]
    done: Mapping[int, Sequence[tuple[int, int]]]
    batch_size: int

    def read(self, numbers: Iterable[int]) -> Iterator[RowBatch]:
        """Yields the batches of these files (see `split_into_batches`).

        Raises:
            RaylmError: A file has changed, or can't be read to its end.
        """
        remaining = self.input.max_rows
        for number in numbers:
            rows: Iterator[RawRow] = itertools.islice(self.input.read_rows(number), remaining)
            if number != PROMPTS and remaining != 0:
                file = self.input.files[number]
                rows = self._check_rows(_add_cells(rows, file), file)
            for batch in split_into_batches(rows, number, self.done.get(number, ()), self.batch_size):
                yield batch
            if remaining:
                remaining -= batch["num_rows"]

    def _check_rows(self, rows: Iterator[RawRow], file: SourceFile) -> Iterator[RawRow]:
        """The last check follows the file's end, which a file that was cut short reaches too soon."""
        is_at_end = False
        while not is_at_end:
            held = []
            num_bytes = 0
            for row in rows:
                held.append(row)
                num_bytes += len(row.text or "") + _ROW_BYTES
                if num_bytes > _CHECKED_BYTES:
                    break
            else:
                is_at_end = True
            for name, version in read_file_versions([file]).items():
                if self.versions.get(name, version) != version:
                    remedy = "Move the original file back to continue, or set overwrite=true to start over."
                    raise DataError(name, "has changed since the job started.", remedy)
            yield from held


def split_into_batches(
    rows: Iterable[RawRow], file: int, done: Sequence[tuple[int, int]], batch_size: int
) -> Iterator[RowBatch]:
    """Yields batches of consecutive rows that aren't `done`, then an empty batch with the file's `num_rows`."""
    ranges = iter([*done, (float("inf"), float("inf"))])
    done_start, done_stop = next(ranges)
    waiting: list[RawRow] = []
    position = 0
    num_bytes = 0
    for row in rows:
        if position >= done_stop:
            done_start, done_stop = next(ranges)
        if position < done_start:
            waiting.append(row)
            num_bytes += len(row.text or "")
        position += 1
        if waiting and (len(waiting) == batch_size or num_bytes > _BATCH_BYTES or position == done_start):
            yield _make_batch(file, position, waiting)
            waiting = []
            num_bytes = 0
    if waiting:
        yield _make_batch(file, position, waiting)
    yield {**_make_batch(file, position, []), "num_rows": position}


def _add_cells(rows: Iterator[RawRow], file: SourceFile) -> Iterator[RawRow]:
    """A workbook's text has its numbers as they're shown, and a CSV row with too many values has no text. Other rows
    don't need a second reading of their file."""
    suffix = get_suffix(file.path)
    numbered_cells = enumerate(read_cells(file.path, file.options))
    for position, row in enumerate(rows):
        if suffix in WORKBOOK_SUFFIXES or (suffix in SHEET_SUFFIXES and row.text is None):
            cells: Cells = next((cells for number, cells in numbered_cells if number == position), {})
            values = {name: cell.value if isinstance(cell, SheetCell) else cell for name, cell in cells.items()}
            row = InputRow(**asdict(row), cells=dump_row(convert_row(values)))
        yield row


def _make_batch(file: int, stop: int, rows: Sequence[RawRow]) -> RowBatch:
    return {"file": file, "start": stop - len(rows), "rows": [astuple(row) for row in rows], "num_rows": -1}
