"""Rendered conversations: segments of text with loss flags."""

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
    """

    sequences: list[list[Segment]]
    dropped: str = ""
