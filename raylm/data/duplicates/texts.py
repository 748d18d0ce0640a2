"""Extracts the text used to compare rows: the prompt, without the system prompt.

Completions only tell apart rows that fill in one template (minhash.py). Different questions often share a canned
completion, and rewording the completion doesn't make a question new to the model.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from raylm.data.detection.resolve import SourceFile
from raylm.data.files.documents import hash_block, hash_blocks
from raylm.data.files.readers import RawRow, format_position
from raylm.data.formats.content import load_row
from raylm.data.formats.images import locate_image
from raylm.data.formats.parse_prompts import choose_prompt_format, parse_prompt_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.renaming import rename_columns
from raylm.data.problems import RowProblem
from raylm.data.schema import IGNORE_INDEX
from raylm.utils.keys import compute_key


@dataclass(frozen=True, slots=True)
class RowText:
    """The texts of a row.

    Attributes:
        prompt: All user messages, or all of a plain text.
        completion: All other turns, with their tool calls. It takes the place of a prompt that is empty or fixed
            (words.py).
        images: Absolute paths or URLs of the row's images. Rows with different images never match.
        is_tokens: Whether the row has only token ids. The texts then have these as words.
        system: The system prompt. It is compared only in place of a fixed prompt, and only if it is not fixed too.
        is_plain_text: Whether the row is a document or a part of one.
        corrects: For a row made from an evaluation's mistake, the `name_corrected_row` of the evaluated row.
    """

    prompt: str
    completion: str = ""
    images: str = ""
    is_tokens: bool = False
    system: str = ""
    is_plain_text: bool = False
    corrects: str = ""

    @property
    def digests(self) -> list[int]:
        """64-bit hashes that are the same for exact copies in any format: one per block of plain text, or else one.

        A correction also has the digest of a row whose whole text is the name in `corrects`.
        """
        if self.is_plain_text and (blocks := hash_blocks(self.prompt)):
            return blocks
        if self.system or self.completion or self.images:
            own = hash_block(json.dumps([self.system, self.prompt, self.completion, self.images]))
            return [own, hash_block(self.corrects)] if self.corrects else [own]
        return [hash_block(self.prompt)]


@dataclass(frozen=True, slots=True)
class ComparedRow:
    """A row or question to check for near duplicates.

    Attributes:
        id: The number that identifies it in search results.
        where: Its position, as shown in messages.
    """

    id: int
    where: str
    text: RowText


def read_row_text(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> RowText | None:
    """Returns a row's texts, or None if it's malformed."""
    row = parse_compared_row(raw, file, role_map)
    return _extract_text(row, file.image_folder or file.path) if row else None


def name_corrected_row(raw: RawRow, text: RowText) -> str:
    """Returns a name for an evaluated row. It covers the position, so a stray copy in another file has another name."""
    return compute_key(raw.index, text.prompt, text.completion)[:16]


def parse_compared_row(raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> ParsedRow | None:
    """Returns a row's content, or None if it's malformed. Any format works, and the completion is optional."""
    if raw.text is None:
        return None
    format_name = choose_prompt_format(file.format, raw.format, file.columns)
    try:
        loaded = load_row(raw.text, plain=file.options.plain)
        return parse_prompt_row(rename_columns(loaded, file.columns, file.aliases), format_name, role_map)
    except (RowProblem, RecursionError, ValueError, TypeError, LookupError, AttributeError):
        return None  # the commands that use the row report its problem


def read_compared_row(number: int, raw: RawRow, file: SourceFile, role_map: Mapping[str, str]) -> ComparedRow | None:
    """Returns a row's text and position with `number` as its ID, or None if it has no text to compare."""
    text = read_row_text(raw, file, role_map)
    return ComparedRow(number, format_position(file.path, raw.index, raw.line), text) if text else None


def join_user_messages(messages: Sequence[Mapping[str, Any]]) -> str:
    """Returns the prompt of a conversation, as in RowText."""
    return "\n".join(message["content"] for message in messages if message["role"] == "user")


def _extract_text(row: ParsedRow, path: str) -> RowText:
    if row.kind == "text":
        return RowText(row.text, is_plain_text=True)
    if row.kind == "text2text":
        return RowText(*row.text_pair)
    if row.kind == "tokens":
        ids, labels = row.tokens
        prompt = [token for token, label in zip(ids, labels, strict=True) if label == IGNORE_INDEX]
        completion = [label for label in labels if label != IGNORE_INDEX]
        return RowText(" ".join(map(str, prompt)), " ".join(map(str, completion)), is_tokens=True)
    if row.kind in ("ranked", "scored"):
        return RowText(row.fields["input"], str(row.fields["outputs"]))
    messages = [
        message for key in ("messages", "prompt", "chosen", "completion") for message in row.fields.get(key, ())
    ]
    turns = [_describe_turn(message) for message in messages if message["role"] not in ("system", "user")]
    images = [locate_image(str(image), path) for message in messages for image in message.get("images", ())]
    system = "\n".join(message["content"] for message in messages if message["role"] == "system")
    corrects = "".join(message.get("corrects_row", "") for message in messages)
    return RowText(join_user_messages(messages), "\n".join(turns), " ".join(images), system=system, corrects=corrects)


def _describe_turn(message: Mapping[str, Any]) -> str:
    calls = [json.dumps(call["function"], ensure_ascii=False) for call in message.get("tool_calls") or ()]
    return " ".join(filter(None, [message.get("content"), *calls]))
