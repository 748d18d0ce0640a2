"""Reads and writes the start of a safetensors file: a length in 8 bytes, then that much JSON.

safetensors 0.8 needs a local file or all tensors in memory. This module can go once it accepts streams.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import BinaryIO

_LENGTH_BYTES = 8
_MAX_JSON_BYTES = 100 * 2**20


@dataclass(frozen=True, slots=True)
class HeaderEntry:
    """A tensor in the header. `start` and `end` are file offsets. Only raylm's checkpoints have `checksums`."""

    dtype: str
    shape: tuple[int, ...]
    start: int
    end: int
    checksums: list[int]


def parse_header(stream: BinaryIO, *, file_bytes: int | None = None) -> dict[str, HeaderEntry]:
    """Returns a file's tensors by name, in the header's order. It takes two reads and no seek.

    Args:
        stream: The file, at its start.
        file_bytes: The file's size, if it should be checked.

    Raises:
        ValueError: The header is damaged, or describes a file of another size.
    """
    length = int.from_bytes(stream.read(_LENGTH_BYTES), "little")
    if not 0 < length <= _MAX_JSON_BYTES:
        raise ValueError("not a safetensors file")
    header = json.loads(stream.read(length).decode())
    data_start = _LENGTH_BYTES + length
    entries = {}
    try:
        header.pop("__metadata__", None)
        for name, entry in header.items():
            shape = tuple(int(size) for size in entry["shape"])
            start, end = (data_start + int(offset) for offset in entry["data_offsets"])
            entries[name] = HeaderEntry(entry["dtype"], shape, start, end, entry.get("crc32", []))
    except (TypeError, KeyError, AttributeError) as error:
        raise ValueError("the header doesn't describe tensors") from error
    data_end = max((entry.end for entry in entries.values()), default=data_start)
    if file_bytes is not None and file_bytes != data_end:
        raise ValueError("the file's size doesn't match its header")
    return entries


def encode_header(entries: Mapping[str, object]) -> bytes:
    """Returns everything that precedes a file's tensors, padded so that they're aligned."""
    encoded = json.dumps(entries).encode()
    encoded += b" " * (-len(encoded) % _LENGTH_BYTES)
    return len(encoded).to_bytes(_LENGTH_BYTES, "little") + encoded
