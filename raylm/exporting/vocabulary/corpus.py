"""Extracts text from dataset rows for learning new tokens."""

from collections.abc import Iterator, Sequence
from typing import Any

from raylm.config.data import SourceConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.schema import IMAGE_MARK, MESSAGE_LISTS
from raylm.errors import DataError

_TEXT_KEYS = (*MESSAGE_LISTS, "content", "reasoning", "input", "outputs")


def iterate_texts(sources: Sequence[SourceConfig]) -> Iterator[str]:
    """Yields every text of every row: messages, prompts and completions. Raises DataError if a row cannot be read."""
    for file_row in open_dataset(sources, Use.CORPUS, "the corpus setting").read_rows():
        if file_row.row is None:
            raise DataError(file_row.where, file_row.problem)
        yield from _extract_texts(file_row.row.value)


def _extract_texts(value: Any) -> Iterator[str]:
    """Yields the texts in the value of a parsed row."""
    if isinstance(value, str):
        text = value.replace(IMAGE_MARK, "")
        if text:
            yield text
    elif isinstance(value, dict):
        yield from _extract_texts([value[key] for key in value if key in _TEXT_KEYS])
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from _extract_texts(inner)
