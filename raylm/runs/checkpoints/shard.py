"""Streams one rank's safetensors file to and from a folder or object storage.

The safetensors library needs a local file or a second copy in memory, and a 70B model's shards may fit in neither. The
format is simple: the header's length in 8 bytes, a JSON header, and the tensors' bytes.
"""

import json
import mmap
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from raylm.storage.remote_path import CHUNK_BYTES, AnyPath, RemotePath, retry

_LENGTH_BYTES = 8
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


def serialize_shard(tensors: Mapping[str, Tensor]) -> Iterator[memoryview]:
    """Yields the file's content in chunks, without copying it. tensors: flat and on the CPU."""
    keys = sorted(tensors, key=lambda key: (-tensors[key].itemsize, key))  # widest first, so that all are aligned
    entries = {}
    offset = 0
    for key in keys:
        tensor = tensors[key]
        offsets = [offset, offset + tensor.nbytes]
        entries[key] = {"dtype": _DTYPE_NAMES[tensor.dtype], "shape": [len(tensor)], "data_offsets": offsets}
        offset += tensor.nbytes
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % _LENGTH_BYTES)
    yield memoryview(len(header).to_bytes(_LENGTH_BYTES, "little") + header)
    for key in keys:
        values = tensors[key].contiguous()
        # PyTorch calls a single element contiguous whatever its stride, but `view` needs a stride of 1.
        for chunk in values.as_strided(values.shape, (1,)).view(torch.uint8).split(CHUNK_BYTES):
            yield chunk.numpy().data


class ShardReader:
    """Reads ranges of a file's tensors. A local file is memory-mapped."""

    def __init__(self, path: AnyPath) -> None:
        self._source: RemotePath | memoryview
        if isinstance(path, RemotePath):
            self._source = path
        else:
            with path.open("rb") as file:
                self._source = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        header_bytes = int.from_bytes(self._read_bytes(0, _LENGTH_BYTES), "little")
        self._header = json.loads(bytes(self._read_bytes(_LENGTH_BYTES, header_bytes)))
        self._data_start = _LENGTH_BYTES + header_bytes
        self.lengths: dict[str, int] = {key: entry["shape"][0] for key, entry in self._header.items()}
        """Each tensor's number of elements."""

    def read(self, key: str, start: int, count: int) -> Tensor:
        """Returns `count` elements of a tensor from `start` on, (count,)."""
        entry = self._header[key]
        dtype = _DTYPES[entry["dtype"]]
        offset = self._data_start + entry["data_offsets"][0] + start * dtype.itemsize
        return torch.frombuffer(self._read_bytes(offset, count * dtype.itemsize), dtype=dtype)

    def _read_bytes(self, start: int, count: int) -> memoryview | bytearray:
        if isinstance(self._source, RemotePath):
            return bytearray(retry(self._source.read_bytes, start, count))
        return self._source[start : start + count]
