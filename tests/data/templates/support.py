"""The official chat templates of published models, with a tokenizer and a tool call for them.

They're read from the installed TRL, without importing it. RAYLM_SHARED can add more.
"""

import os
import re
from functools import cache
from importlib.metadata import distribution
from pathlib import Path
from typing import Any, TypeVar

from tests.data.support import call

_Case = TypeVar("_Case")


def _list_templates(folder: Path) -> dict[str, Path]:
    """Returns a folder's templates by name, except for the variants that TRL has patched for its own trainers."""
    files = {file.stem: file for file in sorted(folder.glob("*.jinja")) if not file.stem.endswith("_training")}
    assert files, f"{folder} has no chat templates"
    return files


_SHARED = os.environ.get("RAYLM_SHARED")
TRL_TEMPLATES = _list_templates(Path(str(distribution("trl").locate_file("trl/chat_templates"))))
SHARED_TEMPLATES = _list_templates(Path(_SHARED, "chat-templates")) if _SHARED else {}
OFFICIAL_TEMPLATES = TRL_TEMPLATES | SHARED_TEMPLATES
TOKEN = re.compile(
    r"<\|[^|<>\s{}'\"]+\|?>|<[a-z_]+\|>|<｜[^｜{}]+｜>|\[/?[A-Z_]{3,}\]|<(?:start|end)_of_turn>|\[e~\[|\]~b\]|\]~!b\["
    r"|<end_of_utterance>|</s>"
)
CALL = {**call("read_thermometer", town="Oslo"), "id": "abcde1234"}
PARAMETERS = {"type": "object", "properties": {"town": {"type": "string"}}, "required": ["town"]}
TOOL = {
    "type": "function",
    "function": {"name": "read_thermometer", "description": "Temperature of a town.", "parameters": PARAMETERS},
}


def if_shared(*cases: _Case) -> tuple[_Case, ...]:
    """Returns test cases for the templates in RAYLM_SHARED, or none if it's unset."""
    return cases if SHARED_TEMPLATES else ()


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
