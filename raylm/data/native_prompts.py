"""Recognizes prompts in a model's own formats other than chat, such as fill-in-the-middle (FIM).

Editors send these prompts without a chat template, so they stay bare, and their markers are control tokens. Only the
text decides, because a model behind a server has no tokenizer to ask.
"""

import re

from raylm.data.schema import MARKUP

_FILE = r"repo_?name|file_?sep(?:arator)?"
_PART = rf"fim[-_\u2581]\w+|code_(?:prefix|suffix|middle)|{_FILE}|filename|(?:commit|issue|jupyter)_[a-z]+|PRE|SUF|MID"
_MARKER = re.compile(rf"<[|\uff5c\[]?(?:{_PART})[|\uff5c\]]?>|\[(?:PREFIX|SUFFIX|MIDDLE)\]")
"""The markers of Qwen, StarCoder, DeepSeek, Code Llama, CodeGemma, Codestral and the models that follow them."""
_FILE_MARKER = re.compile(rf"<\|?(?:{_FILE})\|?>")
_BETWEEN_TOKENS = re.compile(r"<\|[\w:-]+\|>.*<\|(?![\w:-]*end)[\w:-]+\|>", re.DOTALL | re.IGNORECASE)
"""Any other format that starts with a control token, and ends with one that opens the completion."""


def is_native_prompt(text: str) -> bool:
    """Returns whether a text is in such a format. A question that only mentions the markers isn't."""
    text = text.strip()
    if not (text.startswith(("<", "[")) or text.endswith((">", "]"))):
        return False
    text = text.removeprefix("<s>").lstrip()
    if MARKUP.match(text) and not _MARKER.match(text):  # it's a chat
        return False
    markers = tuple(name for name in set(_MARKER.findall(text)) if f"</{name[1:]}" not in text)  # XML tags close
    if len(markers) > 1:
        return text.startswith(markers) or text.endswith(markers)
    if markers and _FILE_MARKER.match(text):
        return True
    return bool(_BETWEEN_TOKENS.fullmatch(text)) and not MARKUP.search(text)
