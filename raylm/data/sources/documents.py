"""Cuts a text document into blocks, which become its rows.

The cuts depend on nothing but the document, so an evaluation recognizes trained text wherever the file is. Rows are
what gets held out, so even a short document needs a few. The cost: a block is trained and scored without the text
before it. That's why blocks are long, and end where the least context is lost.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import TextIO

from raylm.data.formats.content import PROMPT_PARTS, read_name

_MIN_CHARS = 2**8
_MAX_CHARS = 2**13
_BUFFER_CHARS = 2**16
_SEARCH_CHARS = 2**14
"""How much a block may grow to reach a boundary."""
_MAX_MEAN_GAP = 2**12
"""A boundary that occurs less often than once in this many characters isn't part of the document's structure."""
_TURN_MARKER = r"<(?!/|[\w|]*end)[\w|]+>(?:\w+$)?|\[INST\]"
_SPEAKER = re.compile(rf"^(?:{_TURN_MARKER}|[^\n:\uff1a]{{1,24}}[:\uff1a])", re.MULTILINE)
_STATEMENT = r"(?m:^)(?!#).*[^\s?:\uff1f\uff1a*_][*_]*[^\S\n]*\n"
"""A line that isn't a heading and doesn't end with a question mark or colon, even in bold."""
_BLANK_LINE = r"(?:[^\S\n]*\n)"


def cut_blocks(document: TextIO) -> Iterator[tuple[int, str]]:
    """Yields each block's first line number and its text. A block is a third of the document, within limits."""
    text = document.read(_BUFFER_CHARS)
    size = min(max(_MIN_CHARS, len(text) // 3), _MAX_CHARS)
    limit = size + _SEARCH_CHARS
    boundaries = _list_boundaries(text)
    line = 1
    while text:
        matches = (boundary.search(text, size, limit) for boundary in boundaries)
        end = next((match.end() for match in matches if match and match.end() < limit), limit)
        if len(text[end:].strip()) < size // 2:  # too little for a row of its own
            end = len(text)
        if text[:end].strip():
            yield line, text[:end]
        line += text.count("\n", 0, end)
        text = text[end:]
        text += document.read(end)


def _list_boundaries(sample: str) -> list[re.Pattern[str]]:
    """Returns patterns for the end of a block, best first. Each also matches the end of the text.

    To keep answers with their questions, a dialogue is cut before the asker's turns, and other text after a statement,
    preferably before a heading.
    """
    paragraph = f"{_STATEMENT}{_BLANK_LINE}+"
    patterns = [f"{paragraph}(?=#)", paragraph, f"{_STATEMENT}{_BLANK_LINE}*"]
    if asker := _find_asker(sample):
        label = re.escape(asker).replace("0", r"\d+")
        patterns = [rf"\n{_BLANK_LINE}(?={label})", rf"\n(?={label})", *patterns]
    regular = [pattern for pattern in patterns if len(re.findall(pattern, sample)) > 1 + len(sample) / _MAX_MEAN_GAP]
    return [re.compile(rf"{pattern}|\Z") for pattern in (*regular, r"\n", r"(?= )")]


def _find_asker(sample: str) -> str | None:
    """Returns the label that starts a dialogue's exchanges, with 0 for any number, or None if there's no dialogue."""
    turns = Counter(_SPEAKER.findall(re.sub(r"\d+", "0", sample)))
    most_turns = max(turns.values(), default=0)
    speakers = [name for name in turns if turns[name] > most_turns / 2]
    askers = [name for name in speakers if read_name(name).part in PROMPT_PARTS or name in ("<s>", "[INST]")]
    if askers and len(speakers) <= 2:  # the other speaker may open with a greeting
        return askers[0]
    return speakers[0] if len(speakers) > 1 else None
