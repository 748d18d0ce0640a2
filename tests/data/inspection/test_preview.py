import json
import os
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.config.data import DataConfig
from raylm.data.inspection.preview import decode_tokens, mark_trained, preview_rows
from raylm.models.tokenizer import load_tokenizer
from tests.data.support import open_train

TEXTS = [
    "My kettle hums.  Remove the scale , please !\n\n    indented",
    "caf\u00e9 \u6f6e\u6c50\u8868 \U0001f469\u200d\U0001f52c done",
    "a \ufffd\ufffd b \ufffd",
    "\ufffd" * 40 + "\u6f6e",
]


def sentencepiece_tokenizer(*, byte_fallback: bool) -> Any:
    """Returns a tokenizer that marks spaces as SentencePiece does, with tokens for bytes or for all characters."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    characters = sorted(set("My" if byte_fallback else "".join(TEXTS)) - {" "})
    names = ["</s>", "\u2581", *characters, "\u2581M", *(f"<0x{byte:02X}>" for byte in range(256))]
    vocabulary = {name: number for number, name in enumerate(names)}
    backend = Tokenizer(models.BPE(vocabulary, [("\u2581", "M")], byte_fallback=byte_fallback))
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    steps = [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    backend.decoder = decoders.Sequence(steps) if byte_fallback else decoders.Metaspace()
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")


def straddling_tokenizer() -> Any:
    """Returns a byte-level tokenizer with a token for the end of a character and the beginning of the next one."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    ((letters, _),) = pre_tokenizer.pre_tokenize_str("\u6f6e")
    names = [*sorted(pre_tokenizers.ByteLevel.alphabet()), letters[2] + letters[0]]
    backend = Tokenizer(models.BPE({name: number for number, name in enumerate(names)}, [(letters[2], letters[0])]))
    backend.pre_tokenizer = pre_tokenizer
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=backend)


def texts_of(tokenizer: Any, text: str) -> list[str]:
    ids = tokenizer(text, add_special_tokens=False)["input_ids"]
    texts = list(decode_tokens(tokenizer, ids))
    assert len(texts) == len(ids)
    return texts


def test_the_texts_of_tokens_are_the_exact_text(tokenizer: Any) -> None:
    shared = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
    real = [load_tokenizer(str(folder)) for folder in shared.glob("tokenizers/*")]
    pieces = [sentencepiece_tokenizer(byte_fallback=value) for value in (True, False)]
    for other in (tokenizer, straddling_tokenizer(), *pieces, *real):
        assert ["".join(texts_of(other, text)) for text in TEXTS] == TEXTS
        assert texts_of(other, "") == []


@pytest.mark.parametrize("byte_fallback", [True, False])
def test_a_space_belongs_to_its_token(byte_fallback: bool) -> None:
    texts = texts_of(sentencepiece_tokenizer(byte_fallback=byte_fallback), "My My</s>")
    assert mark_trained(texts, [False, False, True, True, True]) == "My⟦ My</s>⟧"


def test_a_character_belongs_to_the_token_that_completes_it() -> None:
    tide = "\u6f6e"
    assert texts_of(straddling_tokenizer(), f"{tide * 4}a") == ["", "", tide, "", tide, "", tide, "", tide, "a"]
    assert texts_of(sentencepiece_tokenizer(byte_fallback=True), f"M{tide * 2}") == ["M", "", "", tide, "", "", tide]


def test_only_repeated_control_tokens_are_abbreviated() -> None:
    other = straddling_tokenizer()
    other.add_tokens(["<td>"])
    other.add_special_tokens({"eos_token": "</s>"})
    assert texts_of(other, "<td><td></s></s>") == ["<td>", "<td>", "[2 x </s>]", ""]


@pytest.mark.parametrize("key", ["enable_thinking", "enable_thinkng"])
def test_a_misspelled_template_variable_gets_a_warning(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, key: str
) -> None:
    tokenizer = load_tokenizer(str(tiny_model_dir))
    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "chat_template.jinja").write_text("{{ 'Think.' if enable_thinking }}" + tokenizer.chat_template)
    (tmp_path / "a.jsonl").write_text('{"question": "hi", "answer": "yes"}')
    config = DataConfig(train=str(tmp_path / "a.jsonl"), chat_template_kwargs={key: True})
    (row,) = preview_rows(open_train(config, tmp_path), count=1)
    assert "".join(text for _, text, _ in row.tokens).startswith("Think.") == (key == "enable_thinking")
    assert ("Did you mean enable_thinking?" in caplog.text) == (key == "enable_thinkng")


@pytest.mark.parametrize("marker", ["[INST]", "<|im_start|>"])
def test_trained_control_tokens_are_not_called_unused(
    tiny_model_dir: Path,
    tmp_path: Path,
    marker: str,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": f"Write {marker} first.", "source": "web"}))
    assert main(["data", "preview", str(tiny_model_dir), f"data={tmp_path / 'a.jsonl'}"]) == 0
    for output in (capsys.readouterr().out, caplog.text):
        assert "ontrol tokens" in output
        (unused,) = [line for line in output.splitlines() if "not used for training" in line]
        assert "source" in unused
        assert "ontrol tokens" not in unused
