"""Tokenizers whose files name no special tokens."""

import json
from pathlib import Path

import pytest
from transformers import PreTrainedTokenizerFast

from raylm.models.tokenizer import load_tokenizer
from tests.support.tiny_model import build_tokenizer


@pytest.mark.parametrize(("token", "expected"), [("<|im_end|>", "<|im_end|>"), ("a", None)])
def test_a_missing_end_token_is_that_of_the_configuration(token: str, expected: str | None, tmp_path: Path) -> None:
    bare = PreTrainedTokenizerFast(tokenizer_object=build_tokenizer().backend_tokenizer)
    bare.save_pretrained(tmp_path)
    ids = {"bos_token_id": bare.vocab["<|endoftext|>"], "eos_token_id": bare.vocab[token]}
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", **ids}))
    tokenizer = load_tokenizer(str(tmp_path))
    assert (tokenizer.bos_token, tokenizer.eos_token) == ("<|endoftext|>", expected)
    assert tokenizer.encode("hello") == bare.encode("hello")
