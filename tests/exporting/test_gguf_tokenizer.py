"""The pre-tokenizers that a GGUF file can name."""

import json

import pytest

from raylm.exporting.gguf_tokenizer import PRE_TOKENIZERS


@pytest.mark.parametrize(
    ("name", "parts"),
    [
        ("gpt-2", ["I", "'", "LL", "Ġ", "Ġpay", "Ġ1234", "Ġfor", "ĠiPhones", "//", "Ċ"]),
        ("smollm", ["I", "'", "LL", "Ġ", "Ġpay", "Ġ", "1", "2", "3", "4", "Ġfor", "ĠiPhones", "//", "Ċ"]),
        ("llama-bpe", ["I", "'LL", "Ġ", "Ġpay", "Ġ", "123", "4", "Ġfor", "ĠiPhones", "//Ċ"]),
        ("qwen2", ["I", "'LL", "Ġ", "Ġpay", "Ġ", "1", "2", "3", "4", "Ġfor", "ĠiPhones", "//Ċ"]),
        ("gpt-4o", ["I'LL", "Ġ", "Ġpay", "Ġ", "123", "4", "Ġfor", "Ġi", "Phones", "//Ċ"]),
        ("tekken", ["I", "'LL", "Ġ", "Ġpay", "Ġ", "1", "2", "3", "4", "Ġfor", "Ġi", "Phones", "//Ċ"]),
    ],
)
def test_each_pre_tokenizer_splits_as_llama_cpp_does(name: str, parts: list[str]) -> None:
    from tokenizers import Tokenizer

    model = {"type": "BPE", "vocab": {}, "merges": []}
    tree = {"version": "1.0", "added_tokens": [], "pre_tokenizer": PRE_TOKENIZERS[name].tree, "model": model}
    found = Tokenizer.from_str(json.dumps(tree)).pre_tokenizer.pre_tokenize_str("I'LL  pay 1234 for iPhones//\n")
    assert [part for part, _ in found] == parts
