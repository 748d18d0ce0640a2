"""Rendered conversations: segments of text with loss flags."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass


@dataclass(slots=True)
class Segment:
    """A segment of rendered text.

    Attributes:
        loss: Whether the model is trained to produce it.
        literal: Whether it is the name of a control token in a message, which is tokenized as ordinary text.
        turn: Index of the message if it belongs to an assistant turn, else -1.
        image: Location of the image whose tokens these are (data/formats/images.py), else empty.
    """

    text: str
    loss: bool
    literal: bool = False
    turn: int = -1
    image: str = ""


@dataclass(slots=True)
class Rendering:
    """A row's training sequences, each a list of segments.

    Attributes:
        dropped: Description of a part that is not trained, such as one that the template drops; empty if there is none.
            A full sentence is a warning about a part that is trained.
        share: The fraction of the row's text that's here, if it was too long to tokenize in full.
    """

    sequences: list[list[Segment]]
    dropped: str = ""
    share: float = 1.0


def count_chars(segments: Sequence[Segment]) -> int:
    """Returns the length of the segments' text."""
    return sum([len(segment.text) for segment in segments])


def slice_segments(segments: Sequence[Segment], start: int, end: int) -> Iterator[Segment]:
    """Yields every segment with only its text between two positions, so those outside are empty."""
    offset = 0
    for segment in segments:
        text = segment.text[max(0, start - offset) : max(0, end - offset)]
        yield Segment(text, segment.loss, segment.literal, segment.turn, segment.image)
        offset += len(segment.text)
