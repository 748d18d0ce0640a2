"""Turns the bytes of users' files into text: datasets, prompts and YAML.

UTF-8, UTF-16 and UTF-32 are recognized. Any other encoding has to be named, because a detector would also turn a UTF-8
file with one damaged byte into mojibake.
"""

import codecs
import io
import json
import re
from contextlib import suppress
from typing import BinaryIO, TextIO

START_BYTES = 2**16
"""How much of a file determines how it's read."""
_UNDECODED = re.compile(r"[\udc80-\udcff]")


class TextError(Exception):
    """Text that can't be cut into rows. Its message is the problem, followed by any remedy."""


def find_encoding(start: bytes, fallback: str | None = None) -> str:
    """Returns the encoding of a file that starts with these bytes.

    Args:
        fallback: The encoding of files that don't show that they're Unicode, so that a dataset can have both kinds.
    """
    encoding = json.detect_encoding(start)
    if encoding != "utf-8" or not fallback:
        return encoding
    with suppress(UnicodeDecodeError):
        if not codecs.getincrementaldecoder(encoding)().decode(start[:START_BYTES]).isascii():
            return encoding
    return fallback


def decode_stream(stream: BinaryIO, encoding: str, *, newline: str | None = None, strict: bool = True) -> TextIO:
    """Returns a stream's text. Closing it closes the stream.

    Args:
        newline: As for `open`. By default, CR and CRLF become LF.
        strict: Whether an invalid byte raises UnicodeError, instead of being left for `find_undecoded`.
    """
    return io.TextIOWrapper(stream, encoding, "strict" if strict else "surrogateescape", newline)


def decode_start(start: bytes) -> str:
    """Returns a file's first bytes as text that's only good for recognizing its layout."""
    return start[:START_BYTES].decode(find_encoding(start), errors="replace")


def decode_text(content: bytes) -> str:
    """Returns a whole file's text. Raises UnicodeError if it isn't Unicode."""
    return decode_stream(io.BytesIO(content), find_encoding(content)).read()


def find_undecoded(text: str) -> re.Match[str] | None:
    """Returns the first byte that `decode_stream` couldn't decode."""
    return None if text.isascii() else _UNDECODED.search(text)


def describe_undecoded(encoding: str | None = None) -> str:
    """Returns the problem and remedy of a dataset that isn't Unicode, or doesn't match its `encoding` setting."""
    if encoding and not encoding.startswith("utf-8"):
        return f"is not {encoding} text. Check the encoding setting, or save the file as UTF-8."
    return (
        "is not UTF-8 text. Save it as UTF-8 (in Excel: CSV UTF-8), or name its encoding. "
        "For Excel's plain CSV in Western languages, set encoding=cp1252."
    )
