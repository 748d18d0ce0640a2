"""Assistant turns that the model has generated only in part: after a prefill, or up to a token limit."""

from collections.abc import Sequence
from dataclasses import replace

from raylm.data.schema import Message, RowProblem
from raylm.data.templates.segments import Segment


def mark_partial_turn(sequence: list[Segment], messages: Sequence[Message], ends: Sequence[str]) -> list[Segment]:
    """Returns a rendered conversation in which the last message has no loss on its `prefill`, and no end token if it
    `is_cut`. ends: the end tokens of the template. Raises RowProblem if the template rewrites the prefill."""
    message = messages[-1]
    if not message.get("prefill") and not message.get("is_cut"):
        return sequence
    positions = [position for position, segment in enumerate(sequence) if segment.turn == len(messages) - 1]
    if not positions:
        return sequence
    turn = sequence[positions[0] : positions[-1] + 1]
    after = sequence[positions[-1] + 1 :]
    if message.get("is_cut"):
        end = next((end for end in ends if turn[-1].text.endswith(end)), "")
        turn[-1] = replace(turn[-1], text=turn[-1].text.removesuffix(end))
        after = []
    turn = _mask_prefix(turn, _find_end_of_prefill("".join(segment.text for segment in turn), message))
    return [segment for segment in (*sequence[: positions[0]], *turn, *after) if segment.text]


def _find_end_of_prefill(rendered: str, message: Message) -> int:
    """Returns a position in the rendered turn. Templates can trim the content, and write other text before it."""
    prefill = message.get("prefill", "").strip()
    if not prefill:
        return 0
    start = rendered.find(message["content"].strip())
    if start < 0:
        start = rendered.find(prefill)
    if start < 0:
        raise RowProblem("has a prefill that the chat template rewrites.")
    return start + len(prefill)


def _mask_prefix(segments: Sequence[Segment], num_characters: int) -> list[Segment]:
    """Returns the segments without loss on their first characters."""
    result = []
    for segment in segments:
        head = replace(segment, text=segment.text[:num_characters], loss=False)
        result += [head, replace(segment, text=segment.text[num_characters:])]
        num_characters -= len(head.text)
    return result
