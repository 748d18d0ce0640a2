"""Finds the start tokens, end tokens and chat markup that datasets write into their texts.

Other names of control tokens stay text (data/templates/special_tokens.py). A model that is trained on the name of an
end token would learn to spell it instead of ending.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raylm.data.schema import MARKUP
from raylm.models.tokenizer import list_control_tokens

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

_END_OF_TEXT = re.compile(r"end.?of.?(text|sentence|sequence)|\beos\b|</s>", re.IGNORECASE)


class WrittenTokens:
    """Finds this tokenizer's start and end tokens, and other models' control tokens, in text."""

    def __init__(self, tokenizer: "PreTrainedTokenizerBase") -> None:
        controls = list_control_tokens(tokenizer)
        self._ends = [name for name in controls if name == tokenizer.eos_token or _END_OF_TEXT.search(name)]
        ends = "|".join(map(re.escape, self._ends)) or "(?!)"
        start = re.escape(tokenizer.bos_token) if tokenizer.bos_token else "(?!)"
        self._separator = re.compile(rf"((?:{ends})(?:\s*{start})?)")
        self._names = {str(token) for token in tokenizer.added_tokens_decoder.values()} | set(controls)

    def strip_ends(self, text: str, template_ends: Sequence[str]) -> str:
        """Strips trailing end tokens, because rendering adds one."""
        ends = (*template_ends, *self._ends)
        while ends and text.rstrip().endswith(ends):
            text = text.rstrip()
            text = text.removesuffix(max(filter(text.endswith, ends), key=len))
        return text

    def split_documents(self, text: str) -> list[str]:
        """Returns the documents of a plain text at even positions, and the end tokens between them at odd positions,
        each with the start token that follows it."""
        return self._separator.split(text)

    def find_foreign_markup(self, text: str) -> str:
        """Returns the first control token that belongs to a different model, or "" if there is none."""
        if "<" not in text and "[" not in text:
            return ""
        names = (match[0].strip() for match in MARKUP.finditer(text))
        return next((name for name in names if name not in self._names), "")
