"""Restores what Transformers 5 drops from a model's tokenizer files.

Classes such as LlamaTokenizer take the vocabulary from tokenizer.json, but bring their own rules for splitting text.
Many models name a class that doesn't match their file, so SmolLM2 loses its rule for digits and DeepSeek-Coder its
spaces (huggingface/transformers#45488). Transformers 5.19 makes exceptions by Hub ID and model type, and 5.27 for one
class. This module can go once every class follows the file.

Only byte-level files overrule their class. SentencePiece files are conversions, and the classes fix their known bugs,
such as Llama 2's `</s>` only being recognized after a space.
"""

import json
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.models.files.folder import read_json

if TYPE_CHECKING:
    from pydantic import JsonValue
    from tokenizers import Tokenizer
    from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast


def repair_tokenizer(tokenizer: "PreTrainedTokenizerBase", folder: Path) -> "PreTrainedTokenizerFast | None":
    """Returns the tokenizer that a folder's files describe, or None if the one that Transformers loaded is right.

    The result has the generic class, so other programs read it correctly once it's saved.
    """
    from transformers import PreTrainedTokenizerFast

    file = folder / "tokenizer.json"
    is_built_in = type(tokenizer).__module__.startswith("transformers.")
    if not (is_built_in and isinstance(tokenizer, PreTrainedTokenizerFast) and file.is_file()):
        return None
    content = file.read_bytes()
    if b'"ByteLevel"' not in content or _has_outdated_qwen_regex(tokenizer, content):
        return None
    lacks_bos = _lacks_bos(tokenizer, folder)
    follows_file = type(tokenizer) is PreTrainedTokenizerFast or _has_same_rules(tokenizer.backend_tokenizer, content)
    if follows_file and not lacks_bos:
        return None

    repaired: PreTrainedTokenizerFast = PreTrainedTokenizerFast.from_pretrained(str(folder))
    for role, token in tokenizer.special_tokens_map.items():  # files may leave these to the class's defaults
        if role not in repaired.special_tokens_map and token in repaired.get_added_vocab():
            setattr(repaired, role, token)
    if lacks_bos:
        repaired.add_bos_token = True
    return repaired


def drop_offsets(step: "JsonValue") -> "JsonValue":
    """Returns a pre-tokenizer without settings that do not change tokens."""
    if isinstance(step, dict):
        return {key: drop_offsets(value) for key, value in step.items() if key != "trim_offsets"}
    if isinstance(step, list):
        return [drop_offsets(part) for part in step]
    return step


def _has_outdated_qwen_regex(tokenizer: "PreTrainedTokenizerFast", content: bytes) -> bool:
    """Some copies of Qwen 3.5 and later were saved with Qwen 2's regex, which splits words at combining marks."""
    from transformers.models.qwen2.tokenization_qwen2 import PRETOKENIZE_REGEX

    return type(tokenizer).__name__ == "Qwen3_5Tokenizer" and json.dumps(PRETOKENIZE_REGEX).encode() in content


def _lacks_bos(tokenizer: "PreTrainedTokenizerFast", folder: Path) -> bool:
    """Returns whether `add_bos_token` was ignored. DeepSeek needs it, and Transformers 4's Llama class applied it."""
    config = read_json(folder / "tokenizer_config.json")
    names_llama = config.get("tokenizer_class") in ("LlamaTokenizer", "LlamaTokenizerFast")
    return names_llama and bool(config.get("add_bos_token")) and not tokenizer.num_special_tokens_to_add()


def _has_same_rules(backend: "Tokenizer", content: bytes) -> bool:
    """Returns whether a tokenizer splits text as the content of a tokenizer.json says."""
    from tokenizers import Tokenizer

    tree = json.loads(content)
    model = tree["model"]
    if "merges" not in model or model.get("end_of_word_suffix"):  # only CLIP's class can decode its suffixes
        return True
    model.update(vocab={}, merges=[])  # these take the longest to load
    return _list_rules(backend) == _list_rules(Tokenizer.from_str(json.dumps({**tree, "added_tokens": []})))


def _list_rules(backend: "Tokenizer") -> "list[JsonValue]":
    steps = (backend.normalizer, backend.pre_tokenizer)
    settings = [json.loads(step.__getstate__()) for step in steps if step is not None]
    return [drop_offsets(settings), getattr(backend.model, "ignore_merges", False)]
