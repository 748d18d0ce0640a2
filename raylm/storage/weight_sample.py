"""Reads a small sample of a model's weights for its fingerprint.

It uses ranged reads, which the safetensors library can't do in object storage. So a model has the same fingerprint in a
folder and in a bucket, and isn't downloaded for it.
"""

import json
import math
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from raylm.errors import ModelError
from raylm.storage.remote_path import AnyPath

_LENGTH_BYTES = 8
_MAX_HEADER_BYTES = 100 * 2**20


@dataclass(frozen=True, slots=True)
class _Range:
    file: AnyPath
    start: int
    num_bytes: int

    def read(self) -> bytes:
        with self.file.open("rb") as stream:
            stream.seek(self.start)
            return stream.read(self.num_bytes)


def sample_weights(folder: AnyPath) -> dict[str, bytes]:
    """Returns the first row of each weight, for one expert per layer. Sharding doesn't change the result."""
    rows: dict[str, _Range] = {}
    with ThreadPoolExecutor() as pool:
        for file_rows in pool.map(_locate_first_rows, sorted(folder.glob("*.safetensors"), key=str)):
            rows |= file_rows
        names = {re.sub(r"experts\.\d+", "", name): name for name in sorted(rows)}.values()
        return dict(zip(names, pool.map(lambda name: rows[name].read(), names), strict=True))


def _locate_first_rows(file: AnyPath) -> dict[str, _Range]:
    length = int.from_bytes(_Range(file, 0, _LENGTH_BYTES).read(), "little")
    try:
        header = json.loads(_Range(file, _LENGTH_BYTES, min(length, _MAX_HEADER_BYTES)).read())
    except ValueError:
        raise ModelError(str(file), "is incomplete or damaged.", "Copy the file again.") from None
    header.pop("__metadata__", None)
    rows = {}
    for name, entry in header.items():
        start, stop = entry["data_offsets"]
        if entry["shape"] and stop > start:
            rows[name] = _Range(file, _LENGTH_BYTES + length + start, (stop - start) // math.prod(entry["shape"][:-1]))
    return rows
