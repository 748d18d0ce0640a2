"""Encodes rendered rows as token ids and loss masks, many rows per call of the tokenizer.

The complete rendering is encoded as one text, as a server does: encoding it in pieces would give other ids if a token
spans two pieces. Whether a token carries loss depends on its position in the text. For byte-level tokenizers, positions
are computed from the ids, for a whole batch at once. Other tokenizers have to return offsets, which halves the speed.

A token carries loss if all of its text belongs to an answer or its end token. A token that spans the start of an answer
carries none, unless only white space comes before the answer: after "A: ", "four" begins with the token " four".
"""

import json
import re
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np

from raylm.data.schema import RowProblem, as_row_problem
from raylm.data.templates.segments import Segment
from raylm.data.templates.special_tokens import list_control_tokens

_SIGNS = re.compile(r"\W")


@dataclass(frozen=True, slots=True)
class TokenSequence:
    """A tokenized sequence. input_ids: (n,) int32. loss_mask: (n,) bool, True where the token is a target of the
    loss. images: addresses of its images, in order (data/formats/images.py). is_joined: whether an answer shares a
    token with its prompt, which carries no loss."""

    input_ids: np.ndarray
    loss_mask: np.ndarray
    images: tuple[str, ...] = ()
    is_joined: bool = False


class Encoder:
    """Encodes rendered rows with a fast tokenizer."""

    def __init__(self, tokenizer: Any) -> None:
        """tokenizer: a transformers fast tokenizer. Its padding and truncation are not used."""
        self._tokenizer = tokenizer
        self._backend = tokenizer.backend_tokenizer
        self._backend.no_padding()
        self._backend.no_truncation()
        self._token_bytes = _byte_lengths(tokenizer)
        special = {number for number, token in tokenizer.added_tokens_decoder.items() if token.special}
        self._special_ids = np.array(sorted(special | set(tokenizer.all_special_ids)), np.int32)

    def is_text(self, ids: np.ndarray, text: str) -> bool:
        """Returns whether tokens begin with a text, apart from white space, punctuation and control tokens, which
        servers may leave out."""
        texts = (self._tokenizer.decode(ids, skip_special_tokens=skips) for skips in (True, False)) if text else [""]
        return any(_SIGNS.sub("", one).startswith(_SIGNS.sub("", text)) for one in texts)

    def encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        """Returns the tokens of each row, or the problem of a row that cannot be encoded.

        rows: the segments of each rendering. No special tokens are added, because a rendering contains them. The first
        token of a row never carries loss, because nothing predicts it.
        """
        try:
            return self._encode(rows)
        except Exception as error:
            if len(rows) == 1:
                return [as_row_problem(error)]
        return [self.encode([row])[0] for row in rows]  # the tokenizer rejects the batch because of one text

    def _encode(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence | RowProblem]:
        typed = [any([segment.literal for segment in row]) for row in rows]
        plain = [row for row, is_typed in zip(rows, typed, strict=True) if not is_typed]
        encoded = iter(self._by_offsets(plain) if self._token_bytes is None else self._by_bytes(plain))
        return [
            self._with_literals(row) if is_typed else next(encoded) for row, is_typed in zip(rows, typed, strict=True)
        ]

    def _by_bytes(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence]:
        assert self._token_bytes is not None
        texts = ["".join([segment.text for segment in row]) for row in rows]
        id_lists = [encoding.ids for encoding in self._backend.encode_batch_fast(texts, add_special_tokens=False)]
        borders = np.cumsum([0, *map(len, id_lists)])
        ids = np.fromiter(chain.from_iterable(id_lists), np.int32, int(borders[-1]))
        offsets = np.concatenate([[0], np.cumsum(self._token_bytes[ids])])
        if not np.array_equal(np.diff(offsets[borders]), [_num_bytes(text) for text in texts]):
            return self._by_offsets(rows)  # a control token has removed the spaces next to it
        segments = [segment for row in rows for segment in row]
        mask, joined = self._loss_mask(ids, offsets[:-1], offsets[1:], segments, _num_bytes)
        mask[borders[:-1][np.diff(borders) > 0]] = False
        places = map(slice, borders, borders[1:])
        return [TokenSequence(ids[place], mask[place], is_joined=bool(joined[place].any())) for place in places]

    def _by_offsets(self, rows: Sequence[Sequence[Segment]]) -> list[TokenSequence]:
        texts = ["".join([segment.text for segment in row]) for row in rows]
        encodings = self._unprocessed.encode_batch(texts, add_special_tokens=False)
        return [
            self._masked(encoding.ids, encoding.offsets, row) for encoding, row in zip(encodings, rows, strict=True)
        ]

    def _masked(self, ids: list[int], offsets: list[tuple[int, int]], row: Sequence[Segment]) -> TokenSequence:
        numbers = np.array(ids, np.int32)
        spans = np.array(offsets, np.int64).reshape(-1, 2)
        mask, joined = self._loss_mask(numbers, spans[:, 0], spans[:, 1], row, len)
        mask[:1] = False
        return TokenSequence(numbers, mask, is_joined=bool(joined.any()))

    def _loss_mask(
        self,
        ids: np.ndarray,
        starts: np.ndarray,
        ends: np.ndarray,
        segments: Sequence[Segment],
        measure: Callable[[str], int],
    ) -> tuple[np.ndarray, np.ndarray]:
        """Returns which tokens carry loss, and which carry none because they join a prompt with an answer. starts,
        ends: positions of the tokens in the text, in the units of `measure`.

        For a control token that includes the spaces next to it, its first character decides.
        """
        sizes = np.array([measure(segment.text) for segment in segments], np.int64)
        answers = np.repeat(np.array([segment.loss for segment in segments], bool), sizes)
        before = np.concatenate([[0], np.cumsum(answers, dtype=np.int64)])
        shared = before[ends] - before[starts]
        is_special = np.isin(ids, self._special_ids)
        mask = (shared > 0) & ((shared == ends - starts) | (is_special & answers[np.minimum(starts, len(answers) - 1)]))
        joined = (shared > 0) & ~mask & ~is_special
        if joined.any():
            text = "".join([segment.text for segment in segments])
            content = text.encode() if measure is _num_bytes else text
            for token in np.flatnonzero(joined).tolist():
                prompt = content[starts[token] : starts[token] + answers[starts[token] : ends[token]].argmax()]
                mask[token] = (prompt.decode(errors="replace") if isinstance(prompt, bytes) else prompt).isspace()
        return mask, joined & ~mask

    def _with_literals(self, row: Sequence[Segment]) -> TokenSequence | RowProblem:
        """Encodes a row whose messages contain the name of a control token as text.

        The pieces between the real control tokens are encoded one by one, with control tokens disabled. The row is
        rejected if this tokenizer gives other ids for pieces than for the complete text. This is tested with a harmless
        text in place of the name.
        """
        harmless = [Segment("x" * len(segment.text), segment.loss) if segment.literal else segment for segment in row]
        if not np.array_equal(self._in_pieces(harmless).input_ids, self._by_offsets([harmless])[0].input_ids):
            name = next(segment.text for segment in row if segment.literal)
            return RowProblem(
                f"contains the control token {name}, and this tokenizer cannot keep it as text.",
                "Remove it, or set data.allow_special_tokens=true.",
            )
        return self._in_pieces(row)

    def _in_pieces(self, row: Sequence[Segment]) -> TokenSequence:
        text = "".join(segment.text for segment in row)
        searched = "".join("x" * len(segment.text) if segment.literal else segment.text for segment in row)
        ids: list[int] = []
        offsets: list[tuple[int, int]] = []
        done = 0
        for match in [*self._special_pattern.finditer(searched), None]:
            piece = text[done : match.start()] if match else text[done:]
            if piece:
                encoding = self._text_only.encode(piece, add_special_tokens=False)
                ids += encoding.ids
                offsets += [(start + done, end + done) for start, end in encoding.offsets]
            if match:
                ids.append(self._backend.token_to_id(match[match.lastindex or 0]))
                offsets.append(match.span())
                done = match.end()
        return self._masked(ids, offsets, row)

    @cached_property
    def _unprocessed(self) -> Any:
        """A copy of the tokenizer without its post-processor.

        Post-processors change no ids here, but those of GPT-NeoX and RoBERTa remove spaces from offsets. A token that
        contains only spaces would then cover no text and carry no loss.
        """
        copy = deepcopy(self._backend)
        copy.post_processor = None
        return copy

    @cached_property
    def _text_only(self) -> Any:
        """A copy of `_unprocessed` that does not recognize control tokens."""
        copy = deepcopy(self._unprocessed)
        copy.encode_special_tokens = True
        return copy

    @cached_property
    def _special_pattern(self) -> re.Pattern[str]:
        options = {str(token): token for token in self._tokenizer.added_tokens_decoder.values()}
        parts = []
        for name in list_control_tokens(self._tokenizer):
            token = options.get(name)
            before = r"\s*" if token is not None and token.lstrip else ""
            after = r"\s*" if token is not None and token.rstrip else ""
            parts.append(f"{before}({re.escape(name)}){after}")
        return re.compile("|".join(parts) or r"(?!)")


def _num_bytes(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode("utf-8"))


def _byte_lengths(tokenizer: Any) -> np.ndarray | None:
    """Returns the number of text bytes for each id, or None if it is not constant.

    It is constant for byte-level tokenizers without a normalizer: they write every byte of the text as one character.
    """
    tree = json.loads(tokenizer.backend_tokenizer.to_str())
    is_byte_level = (tree.get("decoder") or {}).get("type") == "ByteLevel" and _is_byte_level(tree.get("pre_tokenizer"))
    if tree.get("normalizer") is not None or not is_byte_level:
        return None
    vocabulary = tokenizer.backend_tokenizer.get_vocab(with_added_tokens=True)
    lengths = np.zeros(max(vocabulary.values()) + 1, np.int64)
    for token, number in vocabulary.items():
        lengths[number] = len(token)
    for number, token in tokenizer.added_tokens_decoder.items():
        lengths[number] = len(str(token).encode())
    return lengths


def _is_byte_level(step: Any) -> bool:
    """Whether a pre-tokenizer is ByteLevel without an added space, alone or in a sequence of steps that remove
    nothing."""
    steps = step["pretokenizers"] if step and step["type"] == "Sequence" else [step or {"type": ""}]
    return (
        all(one["type"] in ("ByteLevel", "Split", "Digits") and one.get("behavior") != "Removed" for one in steps)
        and any(one["type"] == "ByteLevel" for one in steps)
        and not any(one.get("add_prefix_space") for one in steps)
    )
