"""Reads a small sample of a model's weights to identify it.

It uses ranged reads, which the safetensors library can't do in object storage. So a model has the same fingerprint in a
folder and in a bucket, and isn't downloaded for it.
"""

import math
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from raylm.errors import ModelError
from raylm.storage.remote_path import AnyPath
from raylm.storage.safetensors_header import HeaderEntry, parse_header


@dataclass(frozen=True, slots=True)
class WeightRow:
    """A weight's first row, as stored in a safetensors file."""

    dtype: str
    data: bytes

    def decode(self, max_values: int) -> list[float]:
        """Returns the first values, or none unless they're in bf16, fp16 or fp32."""
        import torch

        dtype = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}.get(self.dtype)
        return torch.frombuffer(bytearray(self.data), dtype=dtype)[:max_values].tolist() if dtype else []


@dataclass(frozen=True, slots=True)
class _Range:
    file: AnyPath
    entry: HeaderEntry

    def read(self) -> WeightRow:
        num_bytes = (self.entry.end - self.entry.start) // math.prod(self.entry.shape[:-1])
        with self.file.open("rb") as stream:
            stream.seek(self.entry.start)
            return WeightRow(self.entry.dtype, stream.read(num_bytes))


def sample_weights(folder: AnyPath) -> dict[str, WeightRow]:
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
    return {name: _Range(file, entry) for name, entry in entries.items() if entry.shape and entry.end > entry.start}
