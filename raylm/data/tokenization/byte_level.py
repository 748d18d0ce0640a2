"""Encodes texts with a byte-level tokenizer, whose ids show which bytes each token covers, so it needs no offsets.

No token spans the end of a turn, so turns that repeat in a batch are encoded only once. If a template rewrites earlier
turns, most of a long chat's text is such repeats.

Large batches go to `fastokens`, a separate implementation that's several times as fast. The model's own tokenizer stays
the reference: it checks every added token once and a sample of each batch, and takes over if any id differs.
"""

import json
import logging
import unicodedata
from collections.abc import Sequence
from functools import cached_property
from itertools import chain, pairwise
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import fastokens
    from tokenizers import Tokenizer

logger = logging.getLogger(__name__)

_LARGE_BATCH_CHARS = 2**17
"""Smaller batches, such as a preview or a prompt, aren't worth loading the vocabulary a second time."""
_SAMPLE_STEP = 64


class ByteLevelEncoder:
    """Returns the ids of a tokenizer for which `is_byte_level` holds."""

    def __init__(self, tokenizer: "Tokenizer") -> None:
        self._tokenizer = tokenizer
        self._normalizes = tokenizer.normalizer is not None
        self.token_bytes = _count_token_bytes(tokenizer)
        """(vocab_size,) int64: the number of text bytes for each id."""

    def keeps_bytes(self, text: str) -> bool:
        """Returns whether the normalizer leaves a text unchanged, as NFC, which Qwen uses, mostly does."""
        return not self._normalizes or unicodedata.is_normalized("NFC", text)

    def encode(self, texts: Sequence[str], reply: str) -> list[np.ndarray]:
        """Returns each text's (n,) int32 ids.

        Args:
            reply: Any assistant turn, which shows the token that ends turns.
        """
        end_token = reply[reply.rfind("<") :]
        can_cut = end_token in self._separators
        split_texts = [_split_after(text, end_token) if can_cut else [text] for text in texts]
        distinct = list(dict.fromkeys(chain.from_iterable(split_texts)))
        ids = dict(zip(distinct, self._encode_checked(distinct), strict=True))
        return [
            np.concatenate([ids[part] for part in parts]) if len(parts) > 1 else ids[parts[0]] for parts in split_texts
        ]

    def _encode_checked(self, texts: list[str]) -> list[np.ndarray]:
        if sum(map(len, texts)) >= _LARGE_BATCH_CHARS and self._fastokens:
            ids = _encode_with_fastokens(self._fastokens, texts)
            if self._agrees(texts[::_SAMPLE_STEP], ids[::_SAMPLE_STEP]):
                return ids
            logger.debug("fastokens gives other ids than the model's tokenizer, so it's no longer used")
            self._fastokens = None
        return _encode_with_tokenizers(self._tokenizer, texts)

    def _agrees(self, texts: list[str], ids: list[np.ndarray]) -> bool:
        return all(map(np.array_equal, ids, _encode_with_tokenizers(self._tokenizer, texts)))

    @cached_property
    def _fastokens(self) -> "fastokens.Tokenizer | None":
        """None if it doesn't support the tokenizer. A sample could miss a rare added token, so all are tried here."""
        import fastokens

        try:
            fast = fastokens.Tokenizer.from_json_str(self._tokenizer.to_str())
        except ValueError as error:
            logger.debug("fastokens doesn't support this tokenizer: %s", error)
            return None
        names = [token.content for token in self._tokenizer.get_added_tokens_decoder().values()]
        probes = [f"a {name} b{name}c\n{name}{name}\n" for name in names]
        return fast if self._agrees(probes, _encode_with_fastokens(fast, probes)) else None

    @cached_property
    def _separators(self) -> set[str]:
        """The added tokens like <|im_end|> after which the tokenizer itself always cuts a text, so a cut changes no id.

        There are none if another added token could overlap them.
        """
        tokens = self._tokenizer.get_added_tokens_decoder().values()
        can_overlap = any("<" in token.content[1:] or ">" in token.content[:-1] for token in tokens)
        if can_overlap or self._tokenizer.encode_special_tokens:
            return set()
        exact = [token.content for token in tokens if not (token.normalized or token.rstrip or token.single_word)]
        return {name for name in exact if name.startswith("<") and name.endswith(">")}


def is_byte_level(tokenizer: "Tokenizer") -> bool:
    """Returns whether a tokenizer writes every byte as one character, adds none, and normalizes with NFC at most.

    It may still remove bytes, such as the spaces next to a control token, so compare their number with the text's.
    """
    serialized = json.loads(tokenizer.to_str())
    pre_tokenizer = serialized.get("pre_tokenizer") or {"type": None}
    steps = pre_tokenizer.get("pretokenizers", [pre_tokenizer])
    return (
        (serialized.get("decoder") or {}).get("type") == "ByteLevel"
        and serialized.get("normalizer") in (None, {"type": "NFC"})
        and all(step["type"] in ("ByteLevel", "Split", "Digits") for step in steps)
        and any(step["type"] == "ByteLevel" for step in steps)
        and not any(step.get("add_prefix_space") for step in steps)
    )


def _count_token_bytes(tokenizer: "Tokenizer") -> np.ndarray:
    vocabulary = tokenizer.get_vocab(with_added_tokens=True)
    lengths = np.zeros(max(vocabulary.values()) + 1, np.int64)
    lengths[list(vocabulary.values())] = list(map(len, vocabulary))
    for token_id, token in tokenizer.get_added_tokens_decoder().items():
        lengths[token_id] = len(token.content.encode())
    return lengths


def _encode_with_tokenizers(tokenizer: "Tokenizer", texts: list[str]) -> list[np.ndarray]:
    encodings = tokenizer.encode_batch_fast(texts, add_special_tokens=False)
    return [np.array(encoding.ids, np.int32) for encoding in encodings]


def _encode_with_fastokens(tokenizer: "fastokens.Tokenizer", texts: list[str]) -> list[np.ndarray]:
    id_bytes, offset_bytes = tokenizer.encode_batch_flat(texts)
    ids = np.frombuffer(id_bytes, np.int32)
    return [ids[start:end] for start, end in pairwise(np.frombuffer(offset_bytes, np.int64).tolist())]


def _split_after(text: str, separator: str) -> list[str]:
    *ended, rest = text.split(separator)
    parts = [part + separator for part in ended]
    return [*parts, rest] if rest or not parts else parts
