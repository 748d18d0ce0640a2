"""Reads named tensors from a checkpoint, whichever strategy and number of ranks wrote it.

Files are opened only when they're needed. A rank that resumes with the same sharding reads its own file, and the step
counts from rank 0's.
"""

import bisect
import math
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from raylm.errors import CheckpointError
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.shard import ShardReader, get_kind
from raylm.storage.paths import AnyPath
from raylm.storage.remote_path import CHUNK_BYTES

_BUFFER_BYTES = 4 * CHUNK_BYTES
"""Memory for reading ahead in each kind of tensor, divided among the open files."""
_NUM_DOWNLOADS = 8


@dataclass(frozen=True, slots=True)
class _SavedRange:
    """Where a tensor's elements from `start` to `end` are stored."""

    start: int
    end: int
    file: ShardReader
    key: str


class SavedState(Mapping[str, Tensor]):
    """Full tensors by name, on the CPU. Each is joined from its ranges on access, which raises CheckpointError if one
    is damaged or missing."""

    def __init__(self, path: AnyPath, meta: CheckpointMeta) -> None:
        self._path = path
        self._meta = meta
        self._unopened = dict(enumerate(meta.files))
        self._files: list[ShardReader] = []
        self._ranges: dict[str, list[_SavedRange]] = {name: [] for name in meta.shapes}

    def __getitem__(self, name: str) -> Tensor:
        shape = self.shape(name)
        return self.read_range(name, 0, math.prod(shape)).view(shape)

    def __contains__(self, name: object) -> bool:
        return name in self._ranges  # the default would read the tensor

    def __iter__(self) -> Iterator[str]:
        return iter(self._ranges)

    def __len__(self) -> int:
        return len(self._ranges)

    def shape(self, name: str) -> tuple[int, ...]:
        """Returns the full shape of a tensor."""
        return tuple(self._meta.shapes[name])

    def read_range(self, name: str, start: int, count: int) -> Tensor:
        """Reads just `count` elements of a tensor, starting at `start`: (count,) in row-major order."""
        if count == 0:
            return torch.empty(0)
        reads = []
        position = start
        while position < start + count:
            saved = self._find_range(name, position)
            stop = min(start + count, saved.end)
            reads.append(partial(saved.file.read, saved.key, position - saved.start, stop - position))
            position = stop
        buffer_bytes = min(CHUNK_BYTES, _BUFFER_BYTES // len(self._files))
        if len(reads) == 1:
            return reads[0](buffer_bytes=buffer_bytes)
        with ThreadPoolExecutor() as threads:  # each range is in another file
            return torch.cat(list(threads.map(lambda read: read(buffer_bytes=buffer_bytes), reads)))

    def count_download_bytes(self, kinds: Collection[str]) -> int:
        """Returns the disk space that `fetch` needs, which is 0 for a local checkpoint."""
        return sum(len(span) for file in self._open_all() for span in file.list_downloads(kinds))

    def fetch(self, kinds: Collection[str], folder: Path) -> None:
        """Prepares for reading only some kinds of tensors, repeatedly: verifies them, after downloading them to
        `folder` if they're in object storage."""
        with ThreadPoolExecutor(_NUM_DOWNLOADS) as threads:
            list(threads.map(lambda file: file.download(kinds, folder), self._open_all()))
        for name in self:
            if get_kind(name) in kinds:
                self.get(name)

    def _find_range(self, name: str, position: int) -> _SavedRange:
        ranges = self._ranges[name]
        # Files are listed by rank, and ranks hold a sharded tensor's rows in order.
        likely_index = len(self._meta.files) * position // math.prod(self.shape(name))
        while True:
            num_started = bisect.bisect_right(ranges, position, key=lambda saved: saved.start)
            if num_started and position < ranges[num_started - 1].end:
                return ranges[num_started - 1]
            if not self._unopened:
                problem = f"is missing elements of {name}, starting at {position}."
                raise CheckpointError(str(self._path), problem, "Use another checkpoint.")
            self._open(min(self._unopened, key=lambda index: abs(index - likely_index)))

    def _open_all(self) -> list[ShardReader]:
        for index in list(self._unopened):
            self._open(index)
        return self._files

    def _open(self, index: int) -> None:
        path = self._path / self._unopened[index]
        entry = self._meta.files[path.name]
        file = ShardReader(path, header_bytes=entry["header_bytes"], header_sha256=entry["header_sha256"])
        del self._unopened[index]
        self._files.append(file)
        for key, length in file.lengths.items():
            name, _, start = key.rpartition("@")
            name = self._meta.new_names.get(name, name)
            if name not in self:
                raise CheckpointError(str(self._path), f"is missing the shape of {name}.", "Use another checkpoint.")
            saved = _SavedRange(int(start), int(start) + length, file, key)
            bisect.insort(self._ranges[name], saved, key=lambda saved: (saved.start, saved.end))
