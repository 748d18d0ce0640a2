"""Reads a small sample of a model's weights for its fingerprint.

It uses ranged reads, which the safetensors library can't do in object storage. So a model has the same fingerprint in a
folder and in a bucket, and isn't downloaded for it.
"""

import math
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from raylm.errors import ModelError
from raylm.storage.remote_path import AnyPath
from raylm.storage.safetensors_header import parse_header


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
    try:
        with file.open("rb") as stream:
            entries = parse_header(stream)
    except ValueError:
        raise ModelError(str(file), "is incomplete or damaged.", "Copy the file again.") from None
    return {
        name: _Range(file, entry.start, (entry.end - entry.start) // math.prod(entry.shape[:-1]))
        for name, entry in entries.items()
        if entry.shape and entry.end > entry.start
    }
