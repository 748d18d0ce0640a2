"""Reward functions for the examples. Each argument is a list with one item per completion."""

import re


def short_sentence(completions: list[str], word: list[str], **_: object) -> list[float]:
    """Returns 1 for a single sentence of 3 to 10 words that contains the given word, and 0 otherwise."""
    return [float(_is_sentence(text.strip(), given)) for text, given in zip(completions, word, strict=True)]


def _is_sentence(text: str, word: str) -> bool:
    ends = re.findall(r"[.!?]", text)
    has_word = re.search(rf"\b{re.escape(word)}", text, re.IGNORECASE) is not None
    return has_word and 3 <= len(text.split()) <= 10 and len(ends) == 1 and text[-1] in ".!?" and "\n" not in text
