"""Encodes rendered rows as token ids and loss masks, batching calls to the tokenizer.

The ids are those of the complete rendering, as on a server: encoding its segments one by one would give other ids if a
token spans two of them.

Whether a token carries loss depends on its position in the text. For byte-level tokenizers, positions are computed from
the ids, for a whole batch at once (byte_level.py). Other tokenizers have to return offsets, which is much slower.

A token carries loss if all of its text belongs to a completion (an assistant turn) or its end token. A token that spans
the start of a completion carries none, unless only white space comes before the completion: after "A: ", "four" begins
with the token " four".
"""

import re
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import cached_property
from itertools import islice, pairwise
from typing import TYPE_CHECKING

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


class Encoder:
    """Encodes rendered rows with a fast tokenizer."""

    def __init__(self, tokenizer: "PreTrainedTokenizerBase") -> None:
        """Wraps a Transformers fast tokenizer, and turns off its padding and truncation."""
        self._tokenizer = tokenizer
        self._backend = tokenizer.backend_tokenizer
        self._backend.no_padding()
        self._backend.no_truncation()
        self._byte_level = ByteLevelEncoder(self._backend) if is_byte_level(self._backend) else None
        special = {token_id for token_id, token in tokenizer.added_tokens_decoder.items() if token.special}
        self._special_ids = np.array(sorted(special | set(tokenizer.all_special_ids)), np.int32)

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
        is_joined = False
        for start, end in pairwise([0, *cuts, len(text)]):
            tokens = self.encode_slice(row, start - _CONTEXT_CHARS, end)
            num_context = len(self.encode_slice(row, start - _CONTEXT_CHARS, start).input_ids) if start else 0
            ids.append(tokens.input_ids[num_context:])
            masks.append(tokens.loss_mask[num_context:])
            is_joined |= tokens.is_joined
        return TokenSequence(np.concatenate(ids), np.concatenate(masks), is_joined=is_joined)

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
        segments = [segment for row in rows for segment in row]
        id_arrays = self._byte_level.encode(
            texts, next((segment.text for segment in segments if segment.turn >= 0), "")
        )
        boundaries = np.cumsum([0, *map(len, id_arrays)])
        ids = np.concatenate(id_arrays)
        offsets = np.concatenate([[0], np.cumsum(self._byte_level.token_bytes[ids])])
        if not np.array_equal(np.diff(offsets[boundaries]), [_count_bytes(text) for text in texts]):
            return self._encode_with_offsets(rows)  # text was removed, such as the spaces next to a control token
        mask, joined = self._compute_loss_mask(ids, offsets[:-1], offsets[1:], segments, _count_bytes)
        mask[boundaries[:-1][np.diff(boundaries) > 0]] = False
        sequences = [TokenSequence(ids[start:end], mask[start:end]) for start, end in pairwise(boundaries.tolist())]
        for position in np.searchsorted(boundaries, np.flatnonzero(joined), side="right") - 1:
            sequences[position].is_joined = True
        return sequences

    def _encode_with_offsets(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence]:
        texts = ["".join([segment.text for segment in row]) for row in rows]
        encodings = self._unprocessed.encode_batch(texts, add_special_tokens=False)
        return [
            self._build_sequence(encoding.ids, encoding.offsets, row)
            for encoding, row in zip(encodings, rows, strict=True)
        ]

    def _build_sequence(self, ids: list[int], offsets: list[tuple[int, int]], row: Sequence[Segment]) -> TokenSequence:
        input_ids = np.array(ids, np.int32)
        spans = np.array(offsets, np.int64).reshape(-1, 2)
        mask, joined = self._compute_loss_mask(input_ids, spans[:, 0], spans[:, 1], row, len)
        mask[:1] = False
        return TokenSequence(input_ids, mask, is_joined=bool(joined.any()))

    def _compute_loss_mask(
        self,
        ids: np.ndarray,
        starts: np.ndarray,
        ends: np.ndarray,
        segments: Sequence[Segment],
        measure: Callable[[str], int],
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns which tokens carry loss, and which carry none because they join a prompt with a completion.

        For a control token that includes the spaces next to it, its first character decides.

        Args:
            starts: Where each token starts in the text, in the units of `measure`.
            ends: Where each token ends.
        """
        sizes = np.array([measure(segment.text) for segment in segments], np.int64)
        has_loss = np.array([segment.loss for segment in segments], bool)
        in_completion = np.repeat(has_loss, sizes)
        borders = np.append(0, sizes.cumsum())
        loss_before = np.append(0, (sizes * has_loss).cumsum())
        overlap = np.interp(ends, borders, loss_before) - np.interp(starts, borders, loss_before)
        mask = overlap > 0
        partial = np.flatnonzero(mask & (overlap < ends - starts))
        is_special = np.isin(ids[partial], self._special_ids)
        mask[partial] = is_special & in_completion[starts[partial]]
        joined = np.zeros(len(ids), bool)
        joined[partial] = ~is_special
        if joined.any():
            text = "".join([segment.text for segment in segments])
            content = text.encode() if measure is _count_bytes else text
            for token in np.flatnonzero(joined).tolist():
                prompt_length = in_completion[starts[token] : ends[token]].argmax()
                prompt = content[starts[token] : starts[token] + prompt_length]
                if isinstance(prompt, bytes):
                    prompt = prompt.decode(errors="replace")
                mask[token] = prompt.isspace()
        return mask, joined & ~mask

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
        offsets: list[tuple[int, int]] = []
        done = 0
        for match in [*self._special_pattern.finditer(searched), None]:
            fragment = text[done : match.start()] if match else text[done:]
            if fragment:
                encoding = self._text_only.encode(fragment, add_special_tokens=False)
                ids += encoding.ids
                offsets += [(start + done, end + done) for start, end in encoding.offsets]
            if match:
                ids.append(self._backend.token_to_id(match[match.lastindex or 0]))
                offsets.append(match.span())
                done = match.end()
        return self._build_sequence(ids, offsets, row)

    @cached_property
    def _unprocessed(self) -> "Tokenizer":
        """A copy of the tokenizer without its post-processor.

        Post-processors change no ids here, but GPT-NeoX's and RoBERTa's remove spaces from offsets. A token that
        contains only spaces would then cover no text and carry no loss.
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


def _count_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode("utf-8"))
