"""Reads what a column's name says about its role in a conversation, or whether it's metadata."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

SYSTEM = "system"
TOOLS = "tools"
HISTORY = "history"
CONTEXT = "context"
PROMPT = "prompt"
REASONING = "reasoning"
COMPLETION = "completion"
CHOSEN = "chosen"
REJECTED = "rejected"
OTHER = "other"
"""The roles a column can play in a conversation. PROMPT is the last user turn."""
PROMPT_PARTS = (SYSTEM, TOOLS, HISTORY, CONTEXT, PROMPT)
COMPLETION_PARTS = (REASONING, COMPLETION, CHOSEN, REJECTED)
_CLEAR_WORDS = {
    REJECTED: "rejected dispreferred unpreferred",
    CHOSEN: "chosen preferred",
    SYSTEM: "system",
    TOOLS: "tools functions",
    HISTORY: "history",
    CONTEXT: "context contexts passage passages input inputs choices options hint",
    PROMPT: "question prompt query instruction instructions problem",
    COMPLETION: "answer answers response responses reply output outputs completion solution summary translation",
}
"""Part of a conversation -> words with which the name of a column says that any text in it is this part."""
_LIKELY_WORDS = {
    REJECTED: "loser losing worse worst bad wrong incorrect negative",
    CHOSEN: "winner winning better best good right correct accepted positive",
    SYSTEM: "sys persona preamble",
    CONTEXT: "document documents article background evidence schema table info page file paragraph story excerpt",
    PROMPT: "q request inquiry message customer user human task source src",
    REASONING: "reasoning thinking thought thoughts cot rationale explanation",
    COMPLETION: "a target tgt label result expected reference gold truth resolution agent assistant bot gpt",
}
"""The same for columns that have content only if their value looks like it."""
_METADATA = (
    "id ids uid uuid idx index key hash sha checksum url urls uri link page path file filename name names author "
    "authors annotator creator owner publisher company organization email date time timestamp at year version license "
    "licence copyright citation attribution category categories class type kind genre domain tag tags keywords "
    "language lang locale split subset dataset origin provenance model generator score scores rating ratings rank "
    "reward quality difficulty level weight count length len tokens status style format meta metadata info"
)
"""Last words in the names of metadata."""
LONG_METADATA = (
    "id ids url urls uri link name names author authors license licence copyright citation attribution category "
    "categories tag tags keywords tokens score scores rating ratings meta metadata"
)
"""The `_METADATA` names that stay metadata even when their text is long."""
_METADATA_PREFIXES = ("meta", "metadata", "num", "is", "has", "score", "rating", "judge", "annotator", "license")
_SHORT_METADATA = "source sources title topic topics subject section note notes comment comments remark remarks"
"""Last words in the names of columns that are metadata unless they have a long text."""
_SIDE_METADATA = "model generator source reward rank logp logps logprob logprobs length len id"
"""Words that make `chosen` and `rejected` after them metadata, as in `model_chosen`."""
_OTHER_SYSTEMS = (("source", "system"), ("target", "system"), ("operating", "system"))
_FILLERS = ("text", "content", "message", "messages", "str", "a", "b", "j", "k")
"""Words at the end of a name that do not say which part it is."""
_NAME_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


@dataclass(frozen=True, slots=True)
class ColumnName:
    """The meaning of a column's name.

    Attributes:
        part: A part of a conversation, or OTHER.
        is_clear: Whether every text in the column is content.
        is_metadata: Whether a short text is never content.
        is_short_metadata: Whether a short text is content only in some layouts, like a title.
        stem: The words without numbers and letters, as in `answer_1` and `answer_b`.
    """

    part: str
    is_clear: bool
    is_metadata: bool
    is_short_metadata: bool
    stem: tuple[str, ...]


@lru_cache(maxsize=2**17)  # holds all of the widest row, whose names are read again and again
def read_name(name: str) -> ColumnName:
    """Returns the meaning of a column's name."""
    words = [word.lower() for word in _NAME_WORD.findall(name.replace("CoT", "Cot"))] or [name]
    names_text = len(words) > 1 and words[-1] in ("text", "content")
    while len(words) > 1 and words[-1] in _FILLERS:
        words.pop()
    if "preferred" in words and {"non", "not", "less"} & set(words):
        words = ["rejected"]
    if words == ["answer", "key"]:
        words = ["answer"]
    is_metadata = _is_metadata(words)
    is_short_metadata = words[-1] in _SHORT_METADATA.split() and not names_text
    if names_text and words[-1] not in LONG_METADATA.split():  # `page_content`
        is_metadata = has_metadata_prefix(words)
    clear_parts = [_find_part(word, _CLEAR_WORDS) for word in words]
    parts = [part or _find_part(word, _LIKELY_WORDS) for word, part in zip(words, clear_parts, strict=True)]
    # `system_prompt` is not the PROMPT, and `rejected_answer` is not the COMPLETION.
    qualifiers = [part for part in (REJECTED, CHOSEN, SYSTEM) if part in parts]
    part = next(filter(None, [*qualifiers, *reversed(parts)]), OTHER)
    if words == ["model"]:  # Gemma's name of the assistant
        part = COMPLETION
    is_source_text = names_text and words == ["source"]
    is_clear = (bool(clear_parts[-1]) or is_source_text or words == ["question", "title"]) and not is_metadata
    return ColumnName(part, is_clear, is_metadata, is_short_metadata and not is_clear, tuple(words))


def _find_part(word: str, words_of_parts: Mapping[str, str]) -> str:
    return next((part for part, words in words_of_parts.items() if word in words.split()), "")


def _is_metadata(words: Sequence[str]) -> bool:
    """Whether the words of a name say that a column is metadata."""
    if words[-1] in _METADATA.split() or tuple(words) in _OTHER_SYSTEMS:
        return True
    if words[-1] in (CHOSEN, REJECTED) and len(words) > 1 and words[-2] in _SIDE_METADATA.split():
        return True
    return has_metadata_prefix(words)


def has_metadata_prefix(words: Sequence[str]) -> bool:
    """Returns whether a name starts like metadata, as `num_words` does."""
    return len(words) > 1 and words[0] in _METADATA_PREFIXES
