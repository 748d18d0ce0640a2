"""Cuts JSON text into rows, with memory for one row at a time.

Python's decoder finds where each row ends, and the row keeps its own text. `json.load` and ijson would lose its line
number and the spelling of its numbers.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any, TextIO

from raylm.storage.text import TextError

_CHUNK_CHARS = 2**20
_DECODER = json.JSONDecoder(parse_int=float)  # `int` refuses long numbers, which are only their own row's problem
_MEMBER = r'\s*+"[^"]*"\s*:\s*(?:"(?:[^"\\]++|\\.)*+"|[\w.+-]+)\s*+'
"""A key with a string, a number or a word as its value. Backtracking would need memory for each character."""
_OPENING = re.compile(rf'\s*+(?:(\[)|(\{{(?:{_MEMBER},)*\s*"instances"\s*:\s*\[))?')
_LMFLOW_END = re.compile(rf"\]\s*+(?:,{_MEMBER})*\}}")
_LIST_END = re.compile(r"\]")
_END = re.compile(r"\Z")
_SPACE = re.compile(r"\s*")
_NEXT_ROW = re.compile(r",\s*")
USE_LIST = 'The rows must be a list at the top level. In pandas, save them with orient="records".'


def describe_json_error(error: json.JSONDecodeError) -> str:
    """Returns what's wrong, for a message that has already given the position."""
    return re.sub(" at$", " here", error.msg)


class JsonRows:
    """The rows of a list, of an LMFlow document, or of objects one after the other.

    Attributes:
        lmflow: The keys before an LMFlow document's rows. None for other files.
        check_first: Gets the first value of a file without a list, and whether it's the only one.
    """

    def __init__(self, stream: TextIO, max_chars: int, check_first: Callable[[object, bool], None]) -> None:
        self.check_first = check_first
        self._stream = stream
        self._max_chars = max_chars
        self._text = stream.read(_CHUNK_CHARS)
        self._offset = 0
        self._line = 1
        self._column = 1
        opening = _OPENING.match(self._text)
        assert opening
        if opening[2]:
            self._end = _LMFLOW_END
        else:
            self._end = _LIST_END if opening[1] else _END
        self.lmflow = dict(re.findall(r'"([^"]*)"\s*:\s*"([^"]*)"', opening[2])) if opening[2] else None
        self._move_to(opening.end())

    def __iter__(self) -> Iterator[tuple[int, str]]:
        """Yields each row's line number and text. Raises TextError for invalid JSON."""
        is_first = True
        while not self._skip(self._end):
            if not (is_first or self._end is _END or self._skip(_NEXT_ROW)):
                raise self._explain("expected a comma or the end of the list")
            value, stop = self._decode()
            row = self._line, self._text[self._offset : stop]
            self._move_to(stop)
            if is_first and self._end is _END:
                self.check_first(value, self._skip(_END))
            yield row
            is_first = False
        if not self._skip(_END):
            raise self._explain("unexpected text after the last row")

    def _decode(self) -> tuple[Any, int]:
        self._skip(_SPACE)
        while True:
            try:
                return _DECODER.raw_decode(self._text, self._offset)
            except json.JSONDecodeError as error:
                may_be_cut = error.msg.startswith("Unterminated") or len(self._text) - error.pos < len(r"\ud83d\udc4b")
                if not (may_be_cut and self._read_more()):
                    self._move_to(error.pos)
                    raise self._explain(describe_json_error(error)) from None
            except RecursionError:
                raise TextError(f"line {self._line}: is nested too deeply.") from None

    def _skip(self, pattern: re.Pattern[str]) -> bool:
        """Moves past white space, and past the pattern if it follows. Returns whether it does."""
        while True:
            space = _SPACE.match(self._text, self._offset)
            assert space
            if len(self._text) - space.end() > _CHUNK_CHARS // 2 or not self._read_more():
                match = pattern.match(self._text, space.end())
                self._move_to((match or space).end())
                return bool(match)

    def _read_more(self) -> bool:
        num_chars = len(self._text) - self._offset
        more = self._stream.read(max(_CHUNK_CHARS, min(num_chars, self._max_chars - num_chars)))
        if more and num_chars > self._max_chars:
            raise TextError(f"line {self._line}: a row is longer than {self._max_chars // 2**20} MiB. {USE_LIST}")
        if more:
            self._text = self._text[self._offset :] + more
            self._offset = 0
        return bool(more)

    def _move_to(self, offset: int) -> None:
        line_end = self._text.rfind("\n", self._offset, offset)
        self._line += self._text.count("\n", self._offset, offset)
        self._column = offset - line_end if line_end >= 0 else self._column + offset - self._offset
        self._offset = offset

    def _explain(self, problem: str) -> TextError:
        return TextError(f"line {self._line}, column {self._column}: not valid JSON: {problem}.")
