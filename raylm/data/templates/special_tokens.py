"""Keeps message text that spells out a control token from being encoded as that token.

Before a template renders a conversation, these names are replaced with placeholders. Afterwards, each name is restored
as a separate segment that is marked literal, which the tokenizer encodes as ordinary text.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raylm.data.formats.segments import Segment

if TYPE_CHECKING:
    pass

_Value = TypeVar("_Value")

_PLACEHOLDER = "Qz{}zQ"
_MARK = re.compile(r"Qz(\d+)zQ")
_UNESCAPED_KEYS = ("role", "type", "train", "images")
"""Keys of messages whose values are not text for the model."""


class ControlTokenEscaper:
    """Escapes control token names in conversations."""

    def __init__(self, tokens: Sequence[str]) -> None:
        self._pattern: re.Pattern[str] | None = None
        self._starts: tuple[str, ...] = ()
        if tokens:
            # Text that looks like a placeholder is replaced as well, so that it is restored unchanged.
            self._pattern = re.compile("|".join([*map(re.escape, tokens), _MARK.pattern]))
            self._starts = tuple({token[0] for token in tokens} | {_PLACEHOLDER[0]})

    def replace_tokens(self, value: _Value) -> tuple[_Value, list[str]]:
        """Returns the value (text, or lists and objects of text) with placeholders, and the control tokens that were
        replaced."""
        replaced: list[str] = []
        return self._replace(value, replaced), replaced

    def _replace(self, value: Any, replaced: list[str]) -> Any:
        if isinstance(value, str):
            if self._pattern is None or not any(map(value.__contains__, self._starts)):  # faster than a search
                return value

            def substitute(match: re.Match[str]) -> str:
                replaced.append(match[0])
                return _PLACEHOLDER.format(len(replaced) - 1)

            return self._pattern.sub(substitute, value)
        if isinstance(value, dict):
            return {
                key: inner if key in _UNESCAPED_KEYS else self._replace(inner, replaced) for key, inner in value.items()
            }
        if isinstance(value, list | tuple):
            return [self._replace(inner, replaced) for inner in value]
        return value


def restore_tokens(segments: Sequence[Segment], replaced: Sequence[str]) -> list[Segment]:
    """Returns the segments with the replaced tokens restored, each as a literal segment."""
    if not replaced:
        return [segment for segment in segments if segment.text]
    result: list[Segment] = []
    for segment in segments:
        offset = 0
        for match in _MARK.finditer(segment.text):
            if int(match[1]) >= len(replaced):
                continue
            result.append(Segment(segment.text[offset : match.start()], segment.loss, turn=segment.turn))
            result.append(Segment(replaced[int(match[1])], segment.loss, literal=True, turn=segment.turn))
            offset = match.end()
        result.append(Segment(segment.text[offset:], segment.loss, turn=segment.turn))
    return [segment for segment in result if segment.text]
