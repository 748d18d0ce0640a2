"""Hashes of a row's own text, which decide whether it's held out (data/batching/split.py).

They ignore the tokenizer, the chat template and the row's format, so a prompt stays on the same side in every run.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from raylm.data.files.documents import hash_block, hash_blocks
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preferences import build_exchange
from raylm.data.formats.transcripts import parse_transcript


class SplitHashes(NamedTuple):
    """A row's 64-bit hashes.

    Attributes:
        prompt: Covers everything before the last assistant turn. Plain text and token ids are all prompt.
        prefixes: Cover ever longer parts of the row, from the conversation's opening prompt to the whole row. The first
            leaves out the system prompt, which can change during a conversation, say with the time or retrieved text.
            For a long document and each of its blocks, the first covers the document's first block.
        blocks: For plain text, one for each block (documents.py).
    """

    prompt: int = 0
    prefixes: tuple[int, ...] = ()
    blocks: tuple[int, ...] = ()


def hash_row(row: ParsedRow, images: Sequence[str] = ()) -> SplitHashes:
    """Returns a row's hashes, which also cover the image digests in `images`."""
    if row.kind == "text":
        return _hash_text(row)
    return hash_conversation(*_split_row(row), images)


def hash_conversation(
    prompt: Sequence[Mapping[str, Any]], completions: Sequence[str], images: Sequence[str] = ()
) -> SplitHashes:
    """Returns the hashes of a row with these prompt messages, remaining texts and image digests."""
    remaining_images = iter(images)
    parts: list[list[str]] = [[]]
    has_question = False
    for message in prompt:
        if len(parts) > 1 or (has_question and message["role"] == "assistant"):
            parts.append([])
        has_question = has_question or message["role"] == "user"
        parts[-1] += _list_texts([message])
        if "images" in message:
            parts[-1] += islice(remaining_images, len(message["images"]))
    parts[-1] += remaining_images
    prefixes = tuple(_hash_prefixes([*parts, completions] if completions else parts))
    prompt_hash = prefixes[len(parts) - 1]
    if has_question and prompt[0]["role"] == "system":
        prefixes = (*_hash_prefixes([parts[0][1:]]), *prefixes)
    return SplitHashes(prompt_hash, prefixes)


def _hash_text(row: ParsedRow) -> SplitHashes:
    """Returns hashes that put a document on the same side whether it's a file or a `text` row."""
    blocks = tuple(hash_blocks(row.text))
    document_hash = row.document_hash
    if transcript := parse_transcript(row.text):
        prompt, prefixes, _ = hash_conversation(transcript, [])
    else:
        prompt = hash_block(row.text.replace("\r\n", "\n"))
        prefixes = (prompt,)
        if len(blocks) > 1 and not document_hash:
            document_hash = str(blocks[0])
    if document_hash:
        prefixes = (*_hash_prefixes([[document_hash]]), *prefixes)
    return SplitHashes(prompt, prefixes, blocks)


def _hash_prefixes(parts: Iterable[Sequence[str]]) -> Iterator[int]:
    """After each part, yields a uniformly distributed hash of all texts so far."""
    digest = hashlib.blake2b(digest_size=8)
    for texts in parts:
        digest.update("\0".join(texts).encode(errors="surrogatepass"))
        yield int.from_bytes(digest.digest(), "little")
        digest.update(b"\0")


def _list_texts(messages: Iterable[Mapping[str, Any]]) -> list[str]:
    """Returns the contents and tool calls of messages."""
    texts = []
    for message in messages:
        texts.append(message["content"])
        if "tool_calls" in message:
            texts += [json.dumps(call["function"], sort_keys=True) for call in message["tool_calls"]]
    return texts


def _split_row(row: ParsedRow) -> tuple[Sequence[Mapping[str, Any]], list[str]]:
    """Returns the prompt, which ends before the last assistant turn, and all other texts."""
    if row.kind == "tokens":
        return _as_prompt(str(row.tokens[0])), []
    if texts := row.find_prompt_and_completion():
        *prompt, reply = build_exchange(*texts)
        return prompt, [reply["content"]]
    fields = row.fields
    if "outputs" in fields:
        return _as_prompt(fields["input"]), [str(fields["outputs"])]
    if "prompt" in fields:
        completions = (message for key in ("completion", "chosen", "rejected") for message in fields.get(key, ()))
        return fields["prompt"], _list_texts(completions)
    messages = fields["messages"]
    end = len(messages) - 1
    while messages[end]["role"] != "assistant":
        end -= 1
    return messages[:end], _list_texts(messages[end:])


def _as_prompt(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]
