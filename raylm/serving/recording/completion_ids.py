"""The signed ids of chat completions, which name their model, their API key and the file of their record.

A gateway reads the model from an id without a secret. A replica checks the signature with the secret in the folder of
the records, so all replicas that share the folder accept the same ids, also after a restart.
"""

import base64
import hashlib
import hmac
import re
import secrets
import struct
from dataclasses import astuple, dataclass, replace
from enum import IntEnum

from pydantic import JsonValue

PREFIX = "chatcmpl-"
"""Beginning of an id, which vLLM adds."""
_FIELDS = struct.Struct(">4s4sBI3s6s")
_SIGNATURE_BYTES = 8
_PATTERN = re.compile(PREFIX + "([a-z2-7]{48})")


class RecordingStatus(IntEnum):
    """Whether a request is to be recorded, or why not."""

    RECORDED = 0
    NO_FOLDER = 1
    NO_CONSENT = 2
    NOT_STORED = 3


@dataclass(frozen=True, slots=True)
class CompletionId:
    """The content of an id.

    model_tag, key_tag: digests of the names of the model and the API key.
    status: a RecordingStatus.
    day, writer: name the file of the record. day is an ordinal of `datetime.date`.
    nonce: random bytes that make the id unique.
    """

    model_tag: bytes
    key_tag: bytes
    status: int
    day: int
    writer: bytes
    nonce: bytes
    signature: bytes = b""

    def encode(self) -> str:
        """Returns the id without PREFIX."""
        return base64.b32encode(self._pack() + self.signature).decode().lower()

    def has_valid_signature(self, secret: bytes) -> bool:
        """Returns whether the id was made with this secret, and has not been changed."""
        return hmac.compare_digest(self.signature, _sign(secret, b"id", self._pack()))

    def belongs_to(self, key: str, secret: bytes) -> bool:
        """Returns whether the API key with this name has requested the completion."""
        return hmac.compare_digest(self.key_tag, _tag_key(key, self.nonce, secret))

    def _pack(self) -> bytes:
        return _FIELDS.pack(*astuple(self)[:-1])


def make_id(model: str, key: str, status: RecordingStatus, *, day: int, writer: bytes, secret: bytes) -> CompletionId:
    """Returns a new signed id.

    model: the served name, without an adapter.
    key: name of the API key.
    writer: 3 bytes.
    """
    nonce = secrets.token_bytes(6)
    unsigned = CompletionId(tag_model(model), _tag_key(key, nonce, secret), status, day, writer, nonce)
    return replace(unsigned, signature=_sign(secret, b"id", unsigned._pack()))


def parse_id(text: JsonValue) -> CompletionId | None:
    """Returns the content of an id, without checking its signature. None for any other value."""
    match = _PATTERN.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        return None
    content = base64.b32decode(match[1].upper())
    return replace(CompletionId(*_FIELDS.unpack(content[: _FIELDS.size])), signature=content[_FIELDS.size :])


def tag_model(name: str) -> bytes:
    """Returns the digest of a model's name in its ids."""
    return hashlib.sha256(name.encode()).digest()[:4]


def _tag_key(name: str, nonce: bytes, secret: bytes) -> bytes:
    return _sign(secret, b"key", nonce + name.encode())[:4]


def _sign(secret: bytes, purpose: bytes, content: bytes) -> bytes:
    return hmac.digest(secret, purpose + content, "sha256")[:_SIGNATURE_BYTES]
