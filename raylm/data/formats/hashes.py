"""Hashes of a row's own text, which decide whether it's held out (data/batching/split.py).

They ignore the tokenizer, the chat template and the row's format, so a prompt stays on the same side in every run.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from raylm.data.formats.parse import ParsedRow


class SplitHashes(NamedTuple):
    """64-bit hashes of a row's prompt, and of the whole row. Plain text and token ids are all prompt."""

    prompt: int = 0
    whole: int = 0


def hash_row(row: ParsedRow, images: Sequence[str] = ()) -> SplitHashes:
    """Returns a row's hashes. images: the digest of each of its images."""
    prompt, completions = _split_texts(row)
    return SplitHashes(hash_texts([*prompt, *images]), hash_texts([*prompt, *images, *completions]))


def hash_texts(texts: Iterable[str]) -> int:
    """Returns a uniformly distributed 64-bit hash."""
    content = "\0".join(texts).encode(errors="surrogatepass")
    return int.from_bytes(hashlib.blake2b(content, digest_size=8).digest(), "little")


def list_texts(messages: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the contents and tool calls of messages."""
    texts = []
    for message in messages:
        texts.append(message["content"])
        texts += [json.dumps(call["function"], sort_keys=True) for call in message.get("tool_calls", ())]
    return texts


def _split_texts(row: ParsedRow) -> tuple[list[str], list[str]]:
    """Returns the texts of the prompt, which ends before the last assistant turn, and all other texts."""
    if row.kind == "text":
        return [row.text], []
    if row.kind == "tokens":
        return [str(row.tokens[0])], []
    if row.kind == "text2text":
        return [row.text_pair[0]], [row.text_pair[1]]
    fields = row.fields
    if "outputs" in fields:
        return [fields["input"]], [str(fields["outputs"])]
    if "prompt" in fields:
        completions = (message for key in ("completion", "chosen", "rejected") for message in fields.get(key, ()))
        return list_texts(fields["prompt"]), list_texts(completions)
    messages = fields["messages"]
    end = max(position for position, message in enumerate(messages) if message["role"] == "assistant")
    return list_texts(messages[:end]), list_texts(messages[end:])
