"""Cuts long documents into blocks: the rows of a text file, and the unit in which overlap checks compare plain text.

The cuts depend only on the text, and a block is never cut again. So a page has the same blocks whether it's a file or a
`text` row. The cost: a file's block is trained and scored without the text before it.
"""

import hashlib
import io
import re
from collections.abc import Iterator
from typing import TextIO

_MAX_CHARS = 2**13
_MIN_CHARS = 2**11
"""No cut leaves less on either side. A closing line alone would make unrelated documents match."""
_BUFFER_CHARS = 2**15
_UP_TO_BOUNDARY = (re.compile(r".*\n[^\S\n]*\n", re.DOTALL), re.compile(r".*\n", re.DOTALL))
"""Match through the last blank line, and through the last newline."""


def cut_blocks(document: TextIO) -> Iterator[tuple[int, str]]:
    """Yields each block's first line number and its text."""
    line = 1
    text = document.read(_BUFFER_CHARS)
    while text:
        end = _find_block_end(text)
        if text[:end].strip():
            yield line, text[:end]
        line += text.count("\n", 0, end)
        text = text[end:] + document.read(end)


def hash_blocks(text: str) -> list[int]:
    """Returns a hash of each block that the text would have as a file, whose BOM and CRLFs are lost in reading."""
    document = io.StringIO(text.removeprefix("\ufeff"), newline=None)
    return [hash_block(block) for _, block in cut_blocks(document)]


def hash_block(block: str) -> int:
    """Returns a 64-bit hash that ignores BOMs and the surrounding whitespace."""
    content = block.replace("\ufeff", "").strip().encode(errors="surrogatepass")
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def _find_block_end(text: str) -> int:
    """Surrounding whitespace doesn't count toward a block's size, so stripping a document doesn't move its cuts."""
    start = len(text) - len(text.lstrip())
    stop = len(text.rstrip())
    if stop - start <= _MAX_CHARS:
        return len(text)
    limit = min(start + _MAX_CHARS, stop - _MIN_CHARS)
    for pattern in _UP_TO_BOUNDARY:
        if match := pattern.match(text, start + _MIN_CHARS, limit):
            return match.end()
    return limit
