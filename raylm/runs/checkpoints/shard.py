"""Streams one rank's safetensors file to and from a folder or object storage.

The safetensors library needs a local file or a second copy in memory, and a 70B model's shards may fit in neither.

Tensors of one kind (`get_kind`) and width form a section, in the model's order. They're loaded in that order too, so
one request can fetch many of them. The header has a checksum for every MiB of each tensor, which lets a rank verify
what it reads without downloading the rest of the file.
"""

import hashlib
import io
import itertools
import math
import mmap
import weakref
import zlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor

from raylm.errors import CheckpointError
from raylm.storage.paths import AnyPath
from raylm.storage.remote_path import CHUNK_BYTES, RemotePath
from raylm.storage.safetensors_header import encode_header, parse_header

_CHECKED_BYTES = 2**20
"""How much of a tensor one checksum covers."""
_COPIED_BYTES = 16 * _CHECKED_BYTES
"""How much of a tensor is copied to host memory at a time."""
_MAX_UNUSED_BYTES = 2 * 2**20
"""Downloading this much takes about as long as starting another request."""
_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
_DTYPE_NAMES = {dtype: name for name, dtype in _DTYPES.items()}


def get_kind(name: str) -> str:
    """Returns `model` for a weight, or the optimizer's key for its state, such as `exp_avg` (see state.py)."""
    parts = name.split("/")
    return parts[-1] if parts[0] == "optimizer" else parts[0]


def serialize_shard(
    tensors: Mapping[str, Tensor], *, has_checksums: bool = True, dtype: torch.dtype | None = None
) -> Iterator[memoryview]:
    """Yields the header, and then the flattened tensors in chunks, converted to `dtype` if it's given.

    Tensors on a GPU are never in host memory as a whole. The cost is copying them twice, first for the checksums.
    """
    dtypes = {key: dtype or tensor.dtype for key, tensor in tensors.items()}
    keys = sorted(tensors, key=lambda key: _get_section_key(key, dtypes[key]))
    entries = {}
    offset = 0
    for key in keys:
        end = offset + tensors[key].numel() * dtypes[key].itemsize
        chunks = _read_chunks(tensors[key], dtypes[key]) if has_checksums else ()
        entries[key] = {
            "dtype": _DTYPE_NAMES[dtypes[key]],
            "shape": [tensors[key].numel()],
            "data_offsets": [offset, end],
            "crc32": [checksum for chunk in chunks for checksum in _compute_checksums(chunk)],
        }
        offset = end
    yield memoryview(encode_header(entries))
    for key in keys:
        yield from _read_chunks(tensors[key], dtypes[key])


@dataclass(slots=True)
class _Section:
    """Consecutive tensors of one kind and width, and the last range that was downloaded from them."""

    kind: str
    bounds: list[int]
    """The file offset of each tensor, and the end of the last one."""
    buffer: bytes = field(default=b"", repr=False)
    buffer_start: int = 0


@dataclass(frozen=True, slots=True)
class _Entry:
    """A tensor in the header. `start` and `end` are file offsets."""

    dtype: torch.dtype
    start: int
    end: int
    checksums: list[int]
    section: _Section


class ShardReader:
    """Reads and verifies ranges of a file's tensors. A local file is memory-mapped."""

    def __init__(self, path: AnyPath, *, header_bytes: int, header_sha256: str) -> None:
        """Reads the header. Raises CheckpointError if it's damaged."""
        self._path = path
        self._source: RemotePath | mmap.mmap = path if isinstance(path, RemotePath) else _map_file(path)
        header = self._read_bytes(0, header_bytes)
        if hashlib.sha256(header).hexdigest() != header_sha256:
            raise self._explain_damage()
        self._entries: dict[str, _Entry] = {}
        self._sections: dict[tuple[int, str], _Section] = {}
        self.lengths: dict[str, int] = {}
        """Each tensor's number of elements."""
        for key, entry in parse_header(io.BytesIO(header)).items():
            dtype = _DTYPES[entry.dtype]
            section_key = _get_section_key(key, dtype)
            section = self._sections.setdefault(section_key, _Section(section_key[1], [entry.start]))
            section.bounds.append(entry.end)
            self._entries[key] = _Entry(dtype, entry.start, entry.end, entry.checksums, section)
            self.lengths[key] = entry.shape[0]

    def read(self, key: str, start: int, count: int, *, buffer_bytes: int = CHUNK_BYTES) -> Tensor:
        """Returns `count` elements of a tensor from `start` on, (count,).

        In object storage, it reads ahead by up to `buffer_bytes` per section.

        Raises:
            CheckpointError: For damaged data.
        """
        entry = self._entries[key]
        first_block, skipped_bytes = divmod(start * entry.dtype.itemsize, _CHECKED_BYTES)
        end_block = math.ceil((start + count) * entry.dtype.itemsize / _CHECKED_BYTES)
        offset = entry.start + first_block * _CHECKED_BYTES
        end = min(entry.start + end_block * _CHECKED_BYTES, entry.end)
        if isinstance(self._source, RemotePath):
            unused_ratio = 1 - count / self.lengths[key]
            data = memoryview(bytearray(self._read_ahead(entry.section, offset, end, unused_ratio, buffer_bytes)))
        else:
            data = _view_pages(self._source, offset, end)
        if entry.checksums and _compute_checksums(data) != entry.checksums[first_block:end_block]:
            raise self._explain_damage()
        if count == self.lengths[key] and not isinstance(self._source, RemotePath):
            entry.checksums.clear()  # an export reads each weight several times
        return torch.frombuffer(data, dtype=entry.dtype, offset=skipped_bytes, count=count)

    def list_downloads(self, kinds: Collection[str]) -> list[range]:
        """Returns the byte ranges of the tensors of some kinds, or nothing for a local file."""
        if not isinstance(self._source, RemotePath):
            return []
        sections = [section for section in self._sections.values() if section.kind in kinds]
        return [range(section.bounds[0], section.bounds[-1]) for section in sections]

    def download(self, kinds: Collection[str], folder: Path) -> None:
        """Copies the tensors of some kinds to a sparse file in `folder`. From then on, only they can be read."""
        spans = [span for span in self.list_downloads(kinds) if span]
        if not spans:
            return
        with (folder / self._path.name).open("wb") as file:
            for span in spans:
                file.seek(span.start)
                for start in span[::CHUNK_BYTES]:
                    file.write(self._read_bytes(start, min(start + CHUNK_BYTES, span.stop)))
        self._source = _map_file(folder / self._path.name)

    def _read_ahead(
        self, section: _Section, start: int, end: int, unused_ratio: float, buffer_bytes: int
    ) -> bytes | memoryview:
        """Returns a range of bytes, and buffers the next tensors unless the caller would skip too much of them.

        The buffer only moves forward, so reading out of order can't download a section over and over.
        """
        if start < section.buffer_start or end > section.buffer_start + len(section.buffer):
            if start < section.buffer_start or end - start > buffer_bytes:
                return self._read_bytes(start, end)
            buffer_end = end
            for first, last in itertools.pairwise(section.bounds):
                if last <= end:
                    continue
                if last - start > buffer_bytes or (last - first) * unused_ratio > _MAX_UNUSED_BYTES:
                    break
                buffer_end = last
            section.buffer = self._read_bytes(start, buffer_end)
            section.buffer_start = start
        return memoryview(section.buffer)[start - section.buffer_start : end - section.buffer_start]

    def _read_bytes(self, start: int, end: int) -> bytes:
        if isinstance(self._source, RemotePath):
            return self._source.read_bytes(start, end - start)
        return self._source[start:end]

    def _explain_damage(self) -> CheckpointError:
        return CheckpointError(
            str(self._path.parent),
            f"{self._path.name} is damaged: its checksum doesn't match.",
            "Delete the folder so that resume=auto uses an older checkpoint.",
        )


def _get_section_key(key: str, dtype: torch.dtype) -> tuple[int, str]:
    """Sorts the widest types first, so that all tensors are aligned."""
    return -dtype.itemsize, get_kind(key.rpartition("@")[0])


def _map_file(path: Path) -> mmap.mmap:
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)


def _view_pages(mapping: mmap.mmap, start: int, end: int) -> memoryview:
    """Returns a range of a mapped file. Its pages count as this process's memory only while the view is in use."""
    view = memoryview(mapping)[start:end]
    first_page = math.ceil(start / mmap.PAGESIZE)
    num_pages = end // mmap.PAGESIZE - first_page
    if num_pages > 0:
        weakref.finalize(
            view, mapping.madvise, mmap.MADV_DONTNEED, first_page * mmap.PAGESIZE, num_pages * mmap.PAGESIZE
        )
    return view


def _read_chunks(tensor: Tensor, dtype: torch.dtype) -> Iterator[memoryview]:
    for chunk in tensor.flatten().split(_COPIED_BYTES // dtype.itemsize):
        if chunk.is_cpu and chunk.dtype == dtype and chunk.stride() == (1,):
            yield memoryview(chunk.view(torch.uint8).numpy().data)
        elif len(chunk):
            # PyTorch's aligned blocks would fragment the heap, and an upload may still be reading the last buffer.
            buffer = bytearray(len(chunk) * dtype.itemsize)
            torch.frombuffer(buffer, dtype=dtype).copy_(chunk)
            yield memoryview(buffer)


def _compute_checksums(data: memoryview) -> list[int]:
    return [zlib.crc32(data[start : start + _CHECKED_BYTES]) for start in range(0, len(data), _CHECKED_BYTES)]
