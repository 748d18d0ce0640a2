"""Encodes training sequences so that every completion follows exactly the tokens that inference sends as its prompt.

A sequence is encoded as one text, which nearly always gives those tokens. But a completion can join the end of its
prompt: many tokenizers make one token of a template's last line break and an answer's leading space. The model would
then learn to answer a prompt that it never gets, so the two sides are encoded separately.

In later prompts, the same turn is history, which servers do encode as one text. So the conversation's later turns go
into another sequence, as they do if a template rewrites earlier turns.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np

from raylm.data.formats.segments import Segment, count_chars, slice_segments
from raylm.data.problems import RowProblem
from raylm.data.tokenization.encoder import Encoder
from raylm.data.tokenization.table import TokenSequence


@dataclass(slots=True)
class EncodedSequence:
    """A training sequence's text, and its tokens or the reason why it has none."""

    segments: list[Segment]
    tokens: TokenSequence | RowProblem


def encode_sequences(
    encoder: Encoder, sequences: Sequence[list[Segment]], may_split: Iterable[bool]
) -> list[list[EncodedSequence]]:
    """Returns the training sequences that each rendered sequence becomes, which is usually just one.

    Args:
        may_split: For each, whether it may become several. Otherwise, later turns follow the tokens as they were
            generated.
    """
    results = []
    joined: list[tuple[EncodedSequence, Sequence[int]]] = []
    for segments, tokens, is_splittable in zip(sequences, encoder.encode(sequences), may_split, strict=True):
        if isinstance(tokens, RowProblem) or not tokens.joins:
            results.append([EncodedSequence(segments, tokens)])
            continue
        parts = _split_after_joins(segments, tokens.joins) if is_splittable else [(segments, tokens.joins)]
        encoded = [(EncodedSequence(part, tokens), cuts) for part, cuts in parts]
        results.append([sequence for sequence, _ in encoded])
        joined += encoded
    if joined:
        _encode_with_cuts(encoder, joined)
    return results


def _split_after_joins(segments: list[Segment], joins: Sequence[int]) -> Iterator[tuple[list[Segment], Sequence[int]]]:
    """Yields sequences that share out the loss, each with its join. Only a sequence's last turn can have one."""
    start = 0
    position = 0
    cuts = []
    for index, segment in enumerate(segments):
        if position in joins and segment.text:
            cuts = [position]
        position += len(segment.text)
        if not cuts:
            continue
        later = segments[index + 1 :]
        has_ended = bool(later) and later[0].turn != segment.turn
        if has_ended and any(other.loss and other.text and other.turn > segment.turn >= 0 for other in later):
            yield _train_from(segments[: index + 1], start), cuts
            start = index + 1
            cuts = []
    yield _train_from(segments, start), cuts


def _train_from(segments: list[Segment], start: int) -> list[Segment]:
    return [replace(segment, loss=False) for segment in segments[:start]] + segments[start:]


def _encode_with_cuts(encoder: Encoder, joined: Sequence[tuple[EncodedSequence, Sequence[int]]]) -> None:
    """Replaces each sequence's tokens by encoding the texts between its cuts."""
    pieces = [_cut(sequence.segments, cuts) for sequence, cuts in joined]
    openings = encoder.encode([first for first, *_ in pieces])
    continuations = iter(encoder.encode_continuations([piece for _, *later in pieces for piece in later]))
    for (sequence, cuts), opening in zip(joined, openings, strict=True):
        sequence.tokens = _concatenate([opening, *[next(continuations) for _ in cuts]])


def _cut(segments: list[Segment], cuts: Sequence[int]) -> list[list[Segment]]:
    ranges = pairwise([0, *cuts, count_chars(segments)])
    return [[segment for segment in slice_segments(segments, start, end) if segment.text] for start, end in ranges]


def _concatenate(pieces: Sequence[TokenSequence | RowProblem]) -> TokenSequence | RowProblem:
    ids = []
    masks = []
    for piece in pieces:
        if isinstance(piece, RowProblem):
            return piece
        ids.append(piece.input_ids)
        masks.append(piece.loss_mask)
    return TokenSequence(np.concatenate(ids), np.concatenate(masks))
