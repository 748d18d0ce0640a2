"""Reads datasets that are too large to tokenize before a run starts: they are read, shuffled and packed in windows.

An actor prepares the windows of a run for all workers. While they use one, Ray Data tokenizes the next. Each window
contains rows of all datasets in proportion to their sizes, and ends with a smaller global batch. `windows.jsonl` in the
run directory contains the position of each window in the files, so a resumed run continues there.
"""

import heapq
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import reduce
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raylm.config.data import DataConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data.batching.packing import plan_epoch
from raylm.data.batching.reader import BatchIndices, iter_planned_batches
from raylm.data.batching.sampler import BatchOrder
from raylm.data.sources.readers import RawRow
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.pipeline import TokenizerSource, iter_raw_tables, select_rows, tokenize_stage
from raylm.data.tokenization.report import DataReport, describe_bad_ratio, make_table
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from raylm.utils.cluster import get_results

if TYPE_CHECKING:
    from ray.actor import ActorHandle
    from transformers import PreTrainedTokenizerBase

WINDOWS_FILE = "windows.jsonl"
REJECTED_FILE = "rejected.jsonl"
CPUS_PER_TOKENIZER = 8
"""CPUs of the cluster per tokenizing actor. One core tokenizes faster than most nodes train."""


@dataclass(frozen=True, slots=True)
class WindowedData:
    """Datasets that are read in windows of `data.window_tokens`, repeatedly until the run ends.

    sizes: estimated number of rows of each dataset, which determines their proportions.
    folder: the run directory.
    max_seq_len: length of a packed sequence.
    steps_per_epoch: estimated from the first rows of each file.
    node: id of the driver's node, whose run directory has `windows.jsonl`.
    """

    files: Sequence[SourceFile]
    config: DataConfig
    objective: ObjectiveConfig
    source: TokenizerSource
    sizes: Sequence[float]
    folder: Path
    seed: int
    max_seq_len: int
    global_batch_size: int
    num_steps: int
    steps_per_epoch: tuple[int, ...]
    node: str

    def summarize(self) -> dict[str, Any]:
        """Returns the total counts of all windows that the run has read, in the form of DataReport.summarize."""
        return dict(reduce(_add_counts, (line["data"] for line in _read_log(self.folder))))


@dataclass(frozen=True, slots=True)
class Position:
    """Start of a window.

    step: first step of the window, from 0.
    epoch: number of completed passes over the data.
    number: index of the window in this pass.
    rows: for each dataset, the number of rows that this pass has read, and file and index of the last one.
    """

    step: int = 0
    epoch: int = 0
    number: int = 0
    rows: dict[int, tuple[int, ...]] = field(default_factory=dict)

    def get_sort_key(self) -> tuple[int, int, int]:
        """Returns a key that identifies and sorts windows. A window without usable rows has no step of its own."""
        return self.step, self.epoch, self.number


@dataclass(frozen=True, slots=True)
class Window:
    """The rows of a window and their order."""

    start: Position
    table: TokenTable
    plan: BatchOrder


class WindowReader:
    """An actor that prepares the windows of a run for all its workers."""

    def __init__(self, data: WindowedData) -> None:
        self._data = data
        self._windows: Iterator[Window] = iter(())
        self._recent: list[Window] = []

    def prepare(self, step: int) -> None:
        """Reads the window of the first step while the workers load the model."""
        if step < self._data.num_steps:
            with suppress(Exception):  # `find` reads it again, and raises the error in a worker
                self.find(step)

    def find(self, step: int) -> Window:
        """Returns the window that contains a step. Workers ask for one window after the other. After a restart, they
        may begin at an earlier step."""
        while True:
            for window in self._recent:
                if window.start.step <= step < window.start.step + window.plan.num_steps:
                    return window
            if not self._recent or step < self._recent[0].start.step:
                start = _find_window(self._data.folder, step)
                self._recent = []
                self._windows = _prefetch(read_windows(self._data, start))
            # An error ends the iterator. Then, no window is known, and the next call starts a new one.
            previous = self._recent[-3:]
            self._recent = []
            self._recent = [*previous, next(self._windows)]


def iter_windowed_batches(
    reader: "ActorHandle", size: int, *, num_steps: int, start_step: int = 0
) -> Iterator[BatchIndices]:
    """Yields the micro-batches of a run from `start_step` on, from the windows of a WindowReader actor. size: number of
    packed sequences in each. Raises the errors of the actor, such as DataError."""
    step = start_step
    while step < num_steps:
        (window,) = get_results([reader.find.remote(step)])
        first = window.start.step
        for batch in iter_planned_batches(window.table, window.plan, size, start_step=step - first):
            step = first + batch.step
            if step == num_steps:
                return
            yield batch._replace(step=step, epoch=window.start.epoch)
        step += 1


def _prefetch(windows: Iterator[Window]) -> Iterator[Window]:
    """Yields windows, and prepares the next one in a thread."""
    with ThreadPoolExecutor(1) as thread:
        next_window = thread.submit(next, windows, None)
        while window := next_window.result():
            next_window = thread.submit(next, windows, None)
            yield window


def _find_window(folder: Path, step: int) -> Position:
    """Returns the start of the last known window that does not begin after `step`."""
    starts = (Position(**line["start"]) for line in _read_log(folder))
    start = max((start for start in starts if start.step <= step), key=Position.get_sort_key, default=Position())
    return replace(start, rows={int(dataset): tuple(position) for dataset, position in start.rows.items()})


def read_windows(data: WindowedData, start: Position) -> Iterator[Window]:
    """Yields the windows of a run from `start` on. Needs Ray.

    Raises DataError for rows that stop a run (`data.on_bad_row`, `data.max_bad_ratio`), for unused content, and for
    rows of another kind.
    """
    config = data.config
    tokenizer = data.source.load()
    while start.step < data.num_steps:
        for blocks in split_windows(_tokenize(data, tokenizer, start), config.window_tokens or 1):
            heads = [block.select(HEAD_SCHEMA.names) for block in blocks]
            table, report = make_table(heads, data.files, config.train)
            report.check_unused_content()
            report.check_malformed(config.on_bad_row)
            report.check_kind("data.train", data.objective)
            _log_window(data.folder, start, report)
            _check_total(data)
            window = _plan_window(data, start, table, blocks)
            start = _compute_next_position(data, window, heads, report)
            yield window
            if start.step >= data.num_steps:
                return
        start = Position(start.step, start.epoch + 1)


def _check_total(data: WindowedData) -> None:
    """Raises DataError if too many of the rows that were read so far cannot be used."""
    total = data.summarize()
    problem = describe_bad_ratio(total["used"], total["rejected"], data.config.max_bad_ratio)
    if problem or not total["used"]:
        raise DataError("data.train", problem or "no row can be used.", f"See {data.folder / REJECTED_FILE}.")


def _plan_window(data: WindowedData, start: Position, table: TokenTable, blocks: Sequence[pa.Table]) -> Window:
    import ray

    epoch = plan_epoch(
        table.lengths,
        max_seq_len=data.max_seq_len,
        packing=data.config.packing,
        shuffle=data.config.shuffle,
        seed=int(np.random.SeedSequence([data.seed, start.number]).generate_state(1)[0]),
        epoch=start.epoch + start.number,  # with a weight of 0.1, each window uses another tenth
        weights=table.weights,
    )
    num_steps = math.ceil(epoch.num_packed_sequences / data.global_batch_size)
    table = replace(table, refs=[ray.put(block) for block in blocks])
    return Window(start, table, BatchOrder((epoch,), data.global_batch_size, num_steps))


def _compute_next_position(
    data: WindowedData, window: Window, heads: Sequence[pa.Table], report: DataReport
) -> Position:
    """Returns the start of the next window in the same pass."""
    start = window.start
    rows = pa.concat_tables(heads)
    files = np.asarray(rows["file"])
    indices = np.asarray(rows["index"])
    datasets = np.array([file.source for file in data.files])[files]
    progress = dict(start.rows)
    for dataset in np.unique(datasets).tolist():
        last = np.flatnonzero(datasets == dataset)[-1]
        count = progress.get(dataset, (0, 0, 0))[0] + report.sources[dataset].rows
        progress[dataset] = (count, int(files[last]), int(indices[last]))
    return Position(start.step + window.plan.num_steps, start.epoch, start.number + 1, progress)


def split_windows(blocks: Iterable[pa.Table], window_tokens: int) -> Iterator[list[pa.Table]]:
    """Splits tokenized rows into windows. A window ends with the row that completes `window_tokens`.

    blocks: TOKENS_SCHEMA. The result depends only on the rows, not on their division into blocks.
    """
    window: list[pa.Table] = []
    tokens = 0
    last_position = (-1, -1)
    for block in blocks:
        if not block.num_rows:
            continue
        positions = np.stack([np.asarray(block["file"]), np.asarray(block["index"])], axis=1)
        is_new_row = np.any(np.diff(positions, axis=0, prepend=[last_position]) != 0, axis=1)
        lengths = np.where(np.asarray(pc.equal(block["reason"], "")), np.asarray(block["length"]), 0).astype(np.int64)
        tokens_before = tokens + np.cumsum(lengths) - lengths
        start = 0
        while True:
            ends = np.flatnonzero(is_new_row & (tokens_before >= window_tokens))
            if not len(ends):
                break
            end = int(ends[0])
            if end > start:
                window.append(block.slice(start, end - start))
            yield window
            window = []
            start = end
            tokens_before -= tokens_before[end]
        window.append(block.slice(start))
        tokens = int(tokens_before[-1] + lengths[-1])
        last_position = tuple(positions[-1])
    if window:
        yield window


def _tokenize(data: WindowedData, tokenizer: "PreTrainedTokenizerBase", start: Position) -> Iterator[pa.Table]:
    """Yields the tokenized rows of a pass from `start` on. Ray Data tokenizes them in advance."""
    import ray

    cpus = int(ray.cluster_resources().get("CPU", 1))
    actors = max(1, cpus // CPUS_PER_TOKENIZER)
    raw = ray.data.from_items([{"pass": start.epoch}]).map_batches(
        lambda _: iter_raw_tables(interleave_datasets(data, start)), batch_size=None, batch_format="pyarrow", num_cpus=0
    )
    # The actors reserve no CPU, because elastic workers reserve all CPUs of a cluster.
    pool = ray.data.ActorPoolStrategy(size=actors)
    dataset = tokenize_stage(
        raw, data.files, data.config, data.source, tokenizer, pool, num_threads=max(1, cpus // actors), num_cpus=0
    )
    yield from dataset.iter_batches(batch_size=None, batch_format="pyarrow")


def interleave_datasets(data: WindowedData, start: Position) -> Iterator[tuple[int, RawRow]]:
    """Yields (index of the file, row) of a pass from `start` on. The rows of each dataset are distributed evenly."""
    datasets = [_iter_dataset_rows(data, dataset, start) for dataset in range(len(data.sizes))]
    return ((file_index, row) for _, file_index, row in heapq.merge(*datasets, key=itemgetter(0)))


def _iter_dataset_rows(data: WindowedData, dataset: int, start: Position) -> Iterator[tuple[float, int, RawRow]]:
    """Yields (fraction of the dataset before the row, index of the file, row) for the rows after `start`."""
    num_read, last_file, last_index = start.rows.get(dataset, (0, -1, -1))
    for file_index, file in enumerate(data.files):
        if file.source != dataset or file_index < last_file:
            continue
        for row in select_rows(file_index, file, data.config, data.seed):
            if file_index != last_file or row.index > last_index:
                yield (num_read + 0.5) / max(1.0, data.sizes[dataset]), file_index, row
                num_read += 1


def _read_log(folder: Path) -> list[dict[str, Any]]:
    file = folder / WINDOWS_FILE
    if not file.is_file():
        return []
    windows: list[dict[str, Any]] = []
    for line in file.read_text().splitlines():
        with suppress(json.JSONDecodeError):  # cut off by a full disk: the window is read again
            windows.append(json.loads(line))
    return windows


def _log_window(folder: Path, start: Position, report: DataReport) -> None:
    """Appends the start and the counts of a window to the log, unless they are already there."""
    if all(Position(**line["start"]).get_sort_key() != start.get_sort_key() for line in _read_log(folder)):
        report.write_rejected(folder / REJECTED_FILE, append=True)
        with (folder / WINDOWS_FILE).open("a") as log:
            log.write("\n" + json.dumps({"start": asdict(start), "data": report.summarize()}))


def _add_counts(left: Any, right: Any) -> Any:
    """Adds the numbers in two JSON values of the same structure. Keeps the strings of `left`."""
    if isinstance(left, dict):
        return {**left, **right, **{key: _add_counts(left[key], right[key]) for key in left.keys() & right.keys()}}
    if isinstance(left, list):
        return list(map(_add_counts, left, right))
    return left if isinstance(left, str) else left + right
