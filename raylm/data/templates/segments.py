"""Rendered conversations: segments of text with loss flags."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Segment:
    """A segment of rendered text.

    loss: whether the model is trained to produce it. literal: it is the name of a control token in a message, which
    stays text. turn: index of the message if it belongs to an answer, else -1. image: address of the image whose text
    this is (data/formats/images.py), else empty.
    """

    text: str
    loss: bool
    literal: bool = False
    turn: int = -1
    image: str = ""


@dataclass(frozen=True, slots=True)
class Rendering:
    """The sequences that train a row, each a list of segments.

    dropped: description of a part that is not trained, such as one that the template drops; empty if there is none.
    """

    sequences: list[list[Segment]]
    dropped: str = ""
