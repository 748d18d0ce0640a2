"""A tokenizer and a tool call for the chat templates of published models."""

import os
import re
from functools import cache
from pathlib import Path
from typing import Any

from tests.data.support import call

SHARED = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
TOKEN = re.compile(
    r"<\|[^|<>\s{}'\"]+\|?>|<[a-z_]+\|>|<｜[^｜{}]+｜>|\[/?[A-Z_]{3,}\]|<(?:start|end)_of_turn>|\[e~\[|\]~b\]|\]~!b\["
)
CALL = {**call("read_thermometer", town="Oslo"), "id": "abcde1234"}
PARAMETERS = {"type": "object", "properties": {"town": {"type": "string"}}, "required": ["town"]}
TOOL = {
    "type": "function",
    "function": {"name": "read_thermometer", "description": "Temperature of a town.", "parameters": PARAMETERS},
}


@cache
def build_template_tokenizer(file: Path) -> Any:
    """Returns a byte-level tokenizer with the control tokens in a template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    text = file.read_text()
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE(vocab={letter: number for number, letter in enumerate(alphabet)}, merges=[]))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<bos>", eos_token="<eos>")
    tokenizer.add_special_tokens({"additional_special_tokens": sorted(set(TOKEN.findall(text)))})
    tokenizer.chat_template = text
    return tokenizer
