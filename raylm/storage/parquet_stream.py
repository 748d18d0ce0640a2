"""Streams a Parquet file from a server that limits requests, with one request per row group.

Arrow reads each column separately, a page at a time. Its `pre_buffer` option joins those reads, but holds every row
group it was asked for in memory, however large. Here, a process keeps at most 16 blocks of 16 MiB.
"""

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from io import BytesIO
from itertools import pairwise

from raylm.storage.range_reader import RangeReader

ReadRange = Callable[[str, int, int], bytes]
"""Returns a URL's bytes from a start up to, but excluding, a stop."""
_TAIL_BYTES = 64 * 2**10
"""How much Arrow reads to find the footer."""
_MIN_BLOCK_BYTES = 256 * 2**10
_MAX_BLOCK_BYTES = 16 * 2**20


@dataclass(frozen=True, slots=True)
class _Layout:
    """How a Parquet file is divided into blocks for reading.

    Attributes:
        borders: Each block's byte offset, followed by the tail's offset.
        tail: The end of the file, including the footer.
    """

    borders: list[int]
    tail: bytes


def open_parquet(url: str, size: int, read_range: ReadRange) -> RangeReader:
    """Returns a seekable Parquet file at a URL whose content never changes."""

    def read_from_blocks(start: int, stop: int) -> bytes:
        layout = _read_layout(read_range, url, size)
        parts = []
        while start < stop:
            following = bisect_right(layout.borders, start)
            offset = layout.borders[following - 1]
            block = layout.tail
            if following < len(layout.borders):
                block = _read_block(read_range, url, offset, layout.borders[following])
            parts.append(memoryview(block)[start - offset : stop - offset])
            start += len(parts[-1])
        return b"".join(parts)

    return RangeReader(read_from_blocks, size)


@lru_cache(maxsize=16)
def _read_block(read_range: ReadRange, url: str, start: int, stop: int) -> bytes:
    return read_range(url, start, stop)


@lru_cache(maxsize=32)
def _read_layout(read_range: ReadRange, url: str, size: int) -> _Layout:
    """Divides a file into one block per row group, joining small row groups and splitting large ones."""
    import pyarrow.parquet as pq

    tail = read_range(url, max(0, size - _TAIL_BYTES), size)
    footer_bytes = int.from_bytes(tail[-8:-4], "little") + 8
    if tail.endswith(b"PAR1") and len(tail) < footer_bytes <= size:
        tail = read_range(url, size - footer_bytes, size - len(tail)) + tail
    metadata = pq.read_metadata(BytesIO(tail))
    tail_start = size - len(tail)
    starts = [0]
    for number in range(metadata.num_row_groups):
        chunk = metadata.row_group(number).column(0)
        offset = chunk.dictionary_page_offset or chunk.data_page_offset
        if starts[-1] + _MIN_BLOCK_BYTES <= offset < tail_start:
            starts.append(offset)
    spans = pairwise([*starts, tail_start])
    borders = [border for start, stop in spans for border in range(start, stop, _MAX_BLOCK_BYTES)]
    return _Layout([*borders, tail_start], tail)
