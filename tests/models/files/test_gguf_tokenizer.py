"""Tokenizers from GGUF files give the same token ids as the original tokenizers."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.errors import ModelError
from raylm.models.files.folder import resolve_model_folder
from raylm.models.files.gguf_tokenizer import PRE_TOKENIZERS, load_gguf_tokenizer
from raylm.models.tokenizer import load_tokenizer
from tests.models.gguf_file import TOKENS, write_gguf
from tests.support.tiny_model import smollm2_gguf


@pytest.fixture(scope="module")
def smollm2() -> Any:
    return load_gguf_tokenizer(smollm2_gguf())


@pytest.mark.parametrize(
    ("text", "ids"),
    [
        ("x  =  3", [104, 216, 446, 256, 35]),
        ("a  1", [81, 256, 33]),
        (
            "def f(x):\n    return 12345 + x\n",
            [1604, 275, 24, 104, 727, 472, 1003, 216, 33, 34, 35, 36, 37, 1232, 1792, 198],
        ),
        ("👍🏽 emoji 🎉\t\ttabs", [10813, 235, 231, 10813, 233, 138, 649, 33777, 15107, 232, 227, 197, 197, 100, 7366]),
        ("<|im_start|>user\nhi<|im_end|>\n", [1, 4093, 198, 6004, 2, 198]),
    ],
)
def test_smollm2_has_the_ids_of_llama_cpp(smollm2: Any, text: str, ids: list[int]) -> None:
    assert smollm2(text)["input_ids"] == ids
    assert smollm2.decode(ids) == text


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


@pytest.mark.parametrize(
    ("settings", "problem"),
    [({"pre": "new-bpe"}, "has an unknown pre-tokenizer 'new-bpe'"), ({}, "does not name its pre-tokenizer")],
)
def test_without_a_known_pre_tokenizer_nothing_is_converted(
    settings: dict[str, str], problem: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_gguf(tmp_path / "tiny.gguf", "gpt2", TOKENS, control=[], settings=settings)
    with pytest.raises(ModelError, match=problem):
        resolve_model_folder(str(tmp_path / "tiny.gguf"))


@pytest.mark.parametrize(
    ("model", "settings", "ids"),
    [
        ("llama", {}, [1, 3, 4]),  # as llama.cpp does without the setting
        ("llama", {"add_bos_token": True, "add_eos_token": True}, [1, 3, 4, 2]),
        ("llama", {"add_bos_token": False}, [3, 4]),
        ("llama", {"add_space_prefix": False}, [1, 4]),
        ("gpt2", {"pre": "llama-bpe"}, [1, 4]),
        ("gpt2", {"pre": "gpt-2"}, [4]),
        ("gpt2", {"pre": "gpt-2", "add_bos_token": True}, [1, 4]),
    ],
)
def test_the_folder_keeps_what_the_file_says_of_its_tokenizer(
    model: str, settings: dict[str, Any], ids: list[int], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    control = ["<unk>", "<｜begin｜>", "</s>"]  # not all characters are of the byte alphabet, as with DeepSeek
    ids_of_control = {"unknown_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
    write_gguf(
        tmp_path / "tiny.gguf",
        model,
        [*control, "▁", *TOKENS],
        control=control,
        settings={**ids_of_control, **settings},
    )
    tokenizer = load_tokenizer(resolve_model_folder(str(tmp_path / "tiny.gguf")))
    assert tokenizer("a")["input_ids"] == ids
    assert tokenizer("<｜begin｜>", add_special_tokens=False)["input_ids"] == [1]
    assert len(tokenizer) == 31


def test_completions_end_with_any_token_that_the_file_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Gemma's chat models end a turn with another token than a text."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    tokens = ["<unk>", "<bos>", "<eos>", "<end_of_turn>", "▁", *TOKENS]
    settings = {"bos_token_id": 1, "eos_token_id": 2, "eot_token_id": 3}
    write_gguf(tmp_path / "tiny.gguf", "llama", tokens, control=tokens[:4], settings=settings)
    folder = Path(resolve_model_folder(str(tmp_path / "tiny.gguf")))
    assert json.loads((folder / "generation_config.json").read_text())["eos_token_id"] == [2, 3]
