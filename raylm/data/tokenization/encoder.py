"""Encodes rendered rows as token ids and loss masks, batching calls to the tokenizer.

The ids come from the complete text, as a server encodes a prompt. A completion can change how the end of its prompt
is encoded, so such places are reported, for completions.py to repair.

A token carries loss if it starts in a completion (an assistant turn) or its end token. For byte-level tokenizers,
positions are computed from the ids, for a whole batch at once (byte_level.py). Other tokenizers have to return offsets,
which is much slower.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from functools import cached_property
from itertools import islice, pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from raylm.data.formats.segments import Segment, count_chars, slice_segments
from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.tokenization.byte_level import ByteLevelEncoder, is_byte_level
from raylm.data.tokenization.table import TokenSequence
from raylm.models.tokenizer import list_control_tokens

if TYPE_CHECKING:
    from tokenizers import Tokenizer
    from transformers import PreTrainedTokenizerBase

PIECE_CHARS = 2**16
"""Much longer texts are encoded in pieces, because tokenizers need about 100 bytes of memory per character."""
_BATCH_CHARS = 2**22
_CONTEXT_CHARS = 1024
_WORD_END = re.compile(r"(?<=\w)\W")
_MAX_TRIED_CUTS = 64
_PROMPT_END_TOKENS = 3
"""This many tokens are encoded again to see how a prompt ends without its completion."""
_LONE_CHARACTER = "\ue000"
"""For private use, so no token joins it with other text."""


class _PromptEnd(NamedTuple):
    """A place where a completion follows its prompt.

    Attributes:
        position: The number of characters before it in its row.
        next_segment: Index of the completion among the segments of all rows.
        text: The prompt's last segment.
    """

    row: int
    position: int
    next_segment: int
    text: str


class Encoder:
    """Encodes rendered rows with a fast tokenizer."""

    def __init__(self, tokenizer: "PreTrainedTokenizerBase") -> None:
        """Wraps a Transformers fast tokenizer, and turns off its padding and truncation."""
        self._tokenizer = tokenizer
        self._backend = tokenizer.backend_tokenizer
        self._backend.no_padding()
        self._backend.no_truncation()
        self._byte_level = ByteLevelEncoder(self._backend) if is_byte_level(self._backend) else None
        self._stripping_ids = {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.rstrip}
        """Control tokens that include any white space after them, as Phi-3's do."""

    def encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        """Returns each row's tokens, or a RowProblem if it can't be encoded.

        No special tokens are added, because a rendering contains them. The first token of a row never carries loss,
        because nothing predicts it.

        Args:
            rows: The segments of each rendering.
        """
        if len(rows) > 1 and sum(map(count_chars, rows)) > _BATCH_CHARS:
            return self.encode(rows[: len(rows) // 2]) + self.encode(rows[len(rows) // 2 :])
        try:
            return self._encode(rows)
        except Exception as error:
            if len(rows) == 1:
                return [as_row_problem(error)]
        return [self.encode([row])[0] for row in rows]  # the tokenizer rejects the batch because of one text

    def encode_slice(self, row: Sequence[Segment], start: int, end: int) -> TokenSequence:
        """Returns the tokens for a range of a row's characters. Raises RowProblem if they can't be encoded."""
        (tokens,) = self.encode([[segment for segment in slice_segments(row, start, end) if segment.text]])
        if isinstance(tokens, RowProblem):
            raise tokens
        return tokens

    def encode_continuations(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        """Like `encode`, for texts that follow other tokens and start with a completion.

        Their first token carries loss, and they don't get the space that SentencePiece puts before a text.
        """
        lead_in = "" if self._byte_level else _LONE_CHARACTER
        lead_ids = self._backend.encode(lead_in, add_special_tokens=False).ids
        results = self.encode([[Segment(lead_in, False), *row] for row in rows])
        for tokens in results:
            if isinstance(tokens, RowProblem):
                continue
            if tokens.input_ids[: len(lead_ids)].tolist() == lead_ids:  # a tokenizer may drop unknown characters
                tokens.input_ids = tokens.input_ids[len(lead_ids) :]
                tokens.loss_mask = tokens.loss_mask[len(lead_ids) :]
            tokens.loss_mask[:1] = True
        return results

    def _encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        results: dict[int, TokenSequence | RowProblem] = {}
        fast_rows = {}
        slow_rows = {}
        for position, row in enumerate(rows):
            if count_chars(row) > 4 * PIECE_CHARS:
                results[position] = self._encode_in_pieces(row)
            elif any([segment.literal for segment in row]):
                results[position] = self._encode_with_literals(row)
            elif self._byte_level and self._byte_level.keeps_bytes("".join([segment.text for segment in row])):
                fast_rows[position] = row
            else:
                slow_rows[position] = row
        for group, encode in ((fast_rows, self._encode_with_byte_lengths), (slow_rows, self._encode_with_offsets)):
            if group:
                results.update(zip(group, encode(list(group.values())), strict=True))
        return [results[position] for position in range(len(rows))]

    def _encode_in_pieces(self, row: Sequence[Segment]) -> TokenSequence:
        """Cuts the text between tokens, and encodes each piece after some context, so that no id changes."""
        text = "".join([segment.text for segment in row])
        cuts = [self._find_cut(row, text, at) for at in range(PIECE_CHARS, len(text) - PIECE_CHARS, PIECE_CHARS)]
        ids = []
        masks = []
        joins: list[int] = []
        for start, end in pairwise([0, *cuts, len(text)]):
            tokens = self.encode_slice(row, start - _CONTEXT_CHARS, end)
            num_context = len(self.encode_slice(row, start - _CONTEXT_CHARS, start).input_ids) if start else 0
            ids.append(tokens.input_ids[num_context:])
            masks.append(tokens.loss_mask[num_context:])
            context_start = max(0, start - _CONTEXT_CHARS)
            joins += [context_start + join for join in tokens.joins if context_start + join >= start]
        return TokenSequence(np.concatenate(ids), np.concatenate(masks), joins=tuple(joins))

    def _find_cut(self, row: Sequence[Segment], text: str, start: int) -> int:
        """Returns a position after `start` that no token spans, preferably the end of a word."""
        word_ends = [match.start() for match in islice(_WORD_END.finditer(text, start, start + PIECE_CHARS // 2), 16)]
        for cut in [*word_ends, *range(start, start + _MAX_TRIED_CUTS)]:
            before = self.encode_slice(row, cut - _CONTEXT_CHARS, cut).input_ids
            around = self.encode_slice(row, cut - _CONTEXT_CHARS, cut + _CONTEXT_CHARS).input_ids
            if np.array_equal(before, around[: len(before)]):
                return cut
        return start

    def _encode_with_byte_lengths(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence]:
        assert self._byte_level is not None
        texts = ["".join([segment.text for segment in row]) for row in rows]
        reply = next((segment.text for row in rows for segment in row if segment.turn >= 0), "")
        id_arrays = self._byte_level.encode(texts, reply)
        offsets = np.append(0, np.cumsum(self._byte_level.token_bytes[np.concatenate(id_arrays)]))
        row_offsets = offsets[np.cumsum([0, *map(len, id_arrays)])]
        if not np.array_equal(np.diff(row_offsets), [_count_bytes(text) for text in texts]):
            return self._encode_with_offsets(rows)  # text was removed, such as the spaces next to a control token
        return self._build_sequences(rows, id_arrays, offsets[:-1], _count_bytes)

    def _encode_with_offsets(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence]:
        texts = ["".join([segment.text for segment in row]) for row in rows]
        encodings = self._unprocessed.encode_batch(texts, add_special_tokens=False)
        id_arrays = [np.array(encoding.ids, np.int32) for encoding in encodings]
        starts = np.array([start for encoding in encodings for start, _ in encoding.offsets], np.int64)
        starts += np.repeat(np.cumsum([0, *map(len, texts)])[:-1], list(map(len, id_arrays)))
        return self._build_sequences(rows, id_arrays, starts, len)

    def _build_sequences(
        self,
        rows: Sequence[Sequence[Segment]],
        id_arrays: Sequence[np.ndarray],
        starts: np.ndarray,
        measure: Callable[[str], int],
    ) -> list[TokenSequence]:
        """Returns each row's ids with its loss mask and its joins.

        Args:
            starts: Where each token starts in the concatenated rows, in the units of `measure`.
        """
        segments = [segment for row in rows for segment in row]
        borders = np.cumsum([0, *[measure(segment.text) for segment in segments]])
        first_tokens = np.append(np.searchsorted(starts, borders[:-1]), len(starts))
        mask = np.repeat(np.array([segment.loss for segment in segments], bool), np.diff(first_tokens))
        row_starts = np.cumsum([0, *map(len, id_arrays)])
        mask[row_starts[:-1][np.diff(row_starts) > 0]] = False
        masks = [mask[start:end] for start, end in pairwise(row_starts.tolist())]
        sequences = list(map(TokenSequence, id_arrays, masks))
        for end in self._find_joins(list(_find_prompt_ends(rows)), id_arrays, starts, borders):
            sequences[end.row].joins += (end.position,)
        return sequences

    def _find_joins(
        self, ends: Sequence[_PromptEnd], id_arrays: Sequence[np.ndarray], starts: np.ndarray, borders: np.ndarray
    ) -> Iterator[_PromptEnd]:
        """Yields the prompts that would end with other tokens if no completion followed.

        A token may span both, but even without one, the next character can decide how a prompt's last white space is
        grouped.

        Args:
            borders: Where each segment starts, in the units of `starts`.
        """
        if not (ends and len(starts)):
            return
        positions = borders[[end.next_segment for end in ends]]
        num_before = np.searchsorted(starts, positions)
        is_spanned = np.append(starts, borders[-1])[num_before] > positions
        sizes = positions - starts[np.maximum(0, num_before - _PROMPT_END_TOKENS)]
        texts = [end.text[-size:] for end, size in zip(ends, sizes.tolist(), strict=True)]
        last_ids_alone = self._find_last_ids([text for text in texts if text[-1].isspace()])
        last_ids = np.concatenate(id_arrays)[num_before - 1].tolist()
        for end, text, last_id, spans in zip(ends, texts, last_ids, is_spanned, strict=True):
            is_regrouped = text in last_ids_alone and last_ids_alone[text] != [last_id]
            if is_regrouped or (spans and last_id not in self._stripping_ids):
                yield end

    def _find_last_ids(self, texts: Sequence[str]) -> dict[str, list[int]]:
        """Returns each text's last id, if any. Most prompts end alike, so there are few distinct texts."""
        distinct = list(set(texts))
        encodings = self._backend.encode_batch_fast(distinct, add_special_tokens=False)
        return {text: encoding.ids[-1:] for text, encoding in zip(distinct, encodings, strict=True)}

    def _encode_with_literals(self, row: Sequence[Segment]) -> TokenSequence | RowProblem:
        """Encodes a row whose messages contain the name of a control token as text.

        The fragments between the real control tokens are encoded one by one, with control tokens disabled. The row is
        rejected if this tokenizer gives other ids for fragments than for the complete text. This is tested with a
        harmless text in place of the name.
        """
        harmless = [Segment("x" * len(segment.text), segment.loss) if segment.literal else segment for segment in row]
        if not np.array_equal(
            self._encode_in_fragments(harmless).input_ids, self._encode_with_offsets([harmless])[0].input_ids
        ):
            name = next(segment.text for segment in row if segment.literal)
            return RowProblem(
                f"contains the control token {name}, and this tokenizer cannot keep it as text.",
                "Remove it, or set allow_special_tokens=true.",
            )
        return self._encode_in_fragments(row)

    def _encode_in_fragments(self, row: Sequence[Segment]) -> TokenSequence:
        text = "".join(segment.text for segment in row)
        searched = "".join("x" * len(segment.text) if segment.literal else segment.text for segment in row)
        ids: list[int] = []
        starts: list[int] = []
        done = 0
        for match in [*self._special_pattern.finditer(searched), None]:
            fragment = text[done : match.start()] if match else text[done:]
            if fragment:
                encoding = self._text_only.encode(fragment, add_special_tokens=False)
                ids += encoding.ids
                starts += [done + start for start, _ in encoding.offsets]
            if match:
                ids.append(self._backend.token_to_id(match[match.lastindex or 0]))
                starts.append(match.start())
                done = match.end()
        return self._build_sequences([row], [np.array(ids, np.int32)], np.array(starts, np.int64), len)[0]

    @cached_property
    def _unprocessed(self) -> "Tokenizer":
        """A copy of the tokenizer without its post-processor.

        Post-processors change no ids here, but GPT-NeoX's and RoBERTa's remove spaces from offsets, which moves the
        start of a token.
        """
        copy = deepcopy(self._backend)
        copy.post_processor = None
        return copy

    @cached_property
    def _text_only(self) -> "Tokenizer":
        """A copy of `_unprocessed` that does not recognize control tokens."""
        copy = deepcopy(self._unprocessed)
        copy.encode_special_tokens = True
        return copy

    @cached_property
    def _special_pattern(self) -> re.Pattern[str]:
        added_tokens = {str(token): token for token in self._tokenizer.added_tokens_decoder.values()}
        parts = []
        for name in list_control_tokens(self._tokenizer):
            token = added_tokens.get(name)
            before = r"\s*" if token is not None and token.lstrip else ""
            after = r"\s*" if token is not None and token.rstrip else ""
            parts.append(f"{before}({re.escape(name)}){after}")
        return re.compile("|".join(parts) or r"(?!)")


def _find_prompt_ends(rows: Sequence[Sequence[Segment]]) -> Iterator[_PromptEnd]:
    number = 0
    for row, segments in enumerate(rows):
        position = 0
        previous = None
        for segment in segments:
            if segment.text:
                if previous and segment.loss and segment.turn > previous.turn:
                    yield _PromptEnd(row, position, number, previous.text)
                position += len(segment.text)
                previous = segment
            number += 1


def _count_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode("utf-8"))
