"""Byte-level tokenizers give their own ids, whether or not fastokens encodes a batch."""

from typing import Any
from unittest.mock import Mock

import fastokens
import pytest
from tokenizers import AddedToken, Regex, Tokenizer, normalizers, pre_tokenizers

from raylm.data.tokenization import byte_level
from raylm.data.tokenization.byte_level import ByteLevelEncoder, is_byte_level

TEXTS = [
    "hello world",
    "",
    "who<|im_end|>\n  are you?\n\n",
    "yes <new> who<new>hello",
    "\u00e9t\u00e9 \u4f60\u597d 12345",
]


@pytest.fixture
def backend(tokenizer: Any, monkeypatch: pytest.MonkeyPatch) -> Tokenizer:
    """A copy of the tiny tokenizer. Every batch counts as large."""
    monkeypatch.setattr(byte_level, "_LARGE_BATCH_CHARS", 0)
    return Tokenizer.from_str(tokenizer.backend_tokenizer.to_str())


def _check_ids(encoder: ByteLevelEncoder, backend: Tokenizer) -> None:
    expected = [backend.encode(text, add_special_tokens=False).ids for text in TEXTS]
    assert [ids.tolist() for ids in encoder.encode(TEXTS, "")] == expected


def test_fastokens_encodes_a_tokenizer_like_granites_or_qwens(backend: Tokenizer) -> None:
    words = pre_tokenizers.Split(Regex(r" ?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+|\s+"), "removed", invert=True)
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer = pre_tokenizers.Sequence([words, as_bytes])
    backend.normalizer = normalizers.NFC()
    backend.add_tokens(["<new>"])
    assert is_byte_level(backend)
    encoder = ByteLevelEncoder(backend)
    _check_ids(encoder, backend)
    assert encoder._fastokens is not None


@pytest.mark.parametrize("option", ["special", "lstrip", "rstrip", "single_word"])
def test_an_added_token_outside_the_sample_keeps_its_rules(backend: Tokenizer, option: str) -> None:
    backend.add_tokens([AddedToken("<new>", **{option: True})])
    _check_ids(ByteLevelEncoder(backend), backend)


def test_the_models_tokenizer_takes_over_if_the_sample_differs(backend: Tokenizer) -> None:
    encoder = ByteLevelEncoder(backend)
    other = Tokenizer.from_str(backend.to_str())
    other.add_tokens(["o w"])
    encoder._fastokens = fastokens.Tokenizer.from_json_str(other.to_str())
    _check_ids(encoder, backend)
    assert encoder._fastokens is None


def test_turns_that_sequences_share_are_encoded_once(tokenizer: Any) -> None:
    history = "hello<|im_end|>yes<|im_end|>"
    reply = "the answer<|im_end|>"
    encoder = ByteLevelEncoder(tokenizer.backend_tokenizer)
    encoder._tokenizer = spy = Mock(wraps=encoder._tokenizer, encode_special_tokens=False)
    encoder.encode([history * count + reply for count in (1, 2, 3)], reply)
    (texts,) = spy.encode_batch_fast.call_args.args
    assert "".join(texts) == history + reply
