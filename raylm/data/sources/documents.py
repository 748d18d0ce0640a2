"""Cuts a text document into blocks, which become its rows.

Rows are what gets shuffled, streamed and held out, so a small dataset needs short blocks. The cost: a block is trained
without the text before it. That's why blocks grow with the data, and end where the least context is lost.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import TextIO

DATASET_BLOCKS = 64
"""Enough rows for a validation split and a few hundred steps."""
_MIN_CHARS = 2**8
_MAX_CHARS = 2**16
_SEARCH_CHARS = 2**14
"""How much a block may grow to reach a boundary."""
_MAX_MEAN_GAP = 2**12
"""A boundary that occurs less often than once in this many characters isn't part of the document's structure."""
_SPEAKER = re.compile(r"^[^\n:\uff1a]{1,24}[:\uff1a]", re.MULTILINE)
_STATEMENT_END = r"[^\s?:\uff1f\uff1a][^\S\n]*\n"
_BLANK_LINE = r"(?:[^\S\n]*\n)"


def cut_blocks(document: TextIO, num_blocks: int) -> Iterator[tuple[int, str]]:
    """Yields each block's first line number and its text.

    Args:
        num_blocks: About how many blocks to make, if the limits on their size allow it.
    """
    text = document.read(num_blocks * _MAX_CHARS + _SEARCH_CHARS)
    # With a power of two, appending to a file rarely changes its earlier blocks, or which of them are held out.
    size = max(_MIN_CHARS, 2 ** (len(text) // num_blocks).bit_length() // 2) if num_blocks > 1 else _MAX_CHARS
    limit = size + _SEARCH_CHARS
    boundaries = _list_boundaries(text[:_MAX_CHARS])
    line = 1
    while text:
        matches = (boundary.search(text, size, limit) for boundary in boundaries)
        end = next((match.end() for match in matches if match and match.end() < limit), limit)
        if text[:end].strip():
            yield line, text[:end]
        line += text.count("\n", 0, end)
        text = text[end:]
        text += document.read(max(0, limit - len(text)))


def _list_boundaries(sample: str) -> list[re.Pattern[str]]:
    """Returns patterns for the end of a block, best first. Each also matches the end of the text.

    To keep answers with their questions, a dialogue is cut before its first speaker's turns, and other text preferably
    not after a question mark or colon.
    """
    patterns = [f"{_STATEMENT_END}{_BLANK_LINE}+", f"{_STATEMENT_END}{_BLANK_LINE}*"]
    if speakers := Counter(_SPEAKER.findall(sample)):
        most_turns = max(speakers.values())
        first = re.escape(next(name for name, turns in speakers.items() if turns > most_turns / 2))
        patterns = [rf"\n{_BLANK_LINE}(?={first})", rf"\n(?={first})", *patterns]
    regular = [pattern for pattern in patterns if len(re.findall(pattern, sample)) > 1 + len(sample) / _MAX_MEAN_GAP]
    return [re.compile(rf"{pattern}|\Z") for pattern in (*regular, r"\n", r"(?= )")]
