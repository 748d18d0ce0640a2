"""API key authentication. The driver reads the keys, and the replica or gateway checks every request.

Only their SHA-256 digests are sent through Ray, so no log, run file, command line or cluster state contains a key.
vLLM's own check protects only /v1 and leaves /metrics, /tokenize and others open. admission.py calls `authenticate` for
every route except /health.
"""

import hashlib
import hmac
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Self

from pydantic import Field, JsonValue, ValidationError, model_validator

from raylm.config.base import BaseConfig
from raylm.config.serving import Count
from raylm.errors import ServingError
from raylm.storage.text import decode_text
from raylm.storage.urls import to_local_path

KEY_VARIABLE = "VLLM_API_KEY"
DEFAULT_KEY_NAME = "default"
"""The name given to a key from a text file or the environment."""
NO_KEY = "none"
"""Value of `api_key_file` for a server without keys."""
_REMEDY = "Write a list of entries such as `{name: alice, key: …}` or `{name: bob, sha256: …}`."


@dataclass(frozen=True, slots=True, repr=False)
class ApiKey:
    """Name, digest and limits of an API key. Does not contain the key, so it can be sent to replicas."""

    name: str
    digest: bytes
    requests_per_minute: int | None = None
    tokens_per_minute: int | None = None

    def __repr__(self) -> str:
        """Returns a string that changes with the key but reveals neither the key nor its digest."""
        short_hash = hashlib.sha256(self.digest).hexdigest()[:8]
        return f"ApiKey({self.name!r}, {short_hash}, {self.requests_per_minute}, {self.tokens_per_minute})"


def authenticate(keys: Sequence[ApiKey], headers: Mapping[bytes, bytes]) -> ApiKey | None:
    """Returns the key that matches the request headers, or None."""
    # Clients of Anthropic's API send the key without a scheme.
    authorization = headers.get(b"authorization") or b"Bearer " + headers.get(b"x-api-key", b"")
    return find_key(keys, authorization)


def find_key(keys: Sequence[ApiKey], authorization: bytes) -> ApiKey | None:
    """Returns the key that matches the bearer token of an `authorization` header, or None.

    All keys are compared, so timing doesn't reveal the result.
    """
    scheme, _, token = authorization.partition(b" ")
    if scheme.lower() != b"bearer":
        return None
    token_digest = hashlib.sha256(token.strip()).digest()
    match = None
    for key in keys:
        if hmac.compare_digest(key.digest, token_digest):
            match = key
    return match


def read_api_key(file: str | None) -> str | None:
    """Returns a single key: the first line of `file`, else VLLM_API_KEY as in vLLM, else None.

    Raises:
        ServingError: The file cannot be read, or its first line is empty.
    """
    if file is None:
        return os.environ.get(KEY_VARIABLE) or None
    if file == NO_KEY:
        return None
    lines = _read_text(file).splitlines()
    key = lines[0].strip() if lines else ""
    if not key:
        raise ServingError(f"api_key_file {file}", "has no key on its first line.", "Write the key there.")
    return key


def read_api_keys(file: str | None) -> tuple[ApiKey, ...]:
    """Returns the keys a server accepts, if any: a YAML list, or the single key from `read_api_key`.

    Raises:
        ServingError: The file is unreadable or invalid. The message names the file and entry but never the key.
    """
    if file is None or not _is_yaml(file):
        single_key = read_api_key(file)
        return (make_single_key(single_key),) if single_key else ()
    keys: list[ApiKey] = []
    for number, entry in enumerate(_read_yaml_list(file), start=1):
        name = entry.get("name") if isinstance(entry, dict) else None
        where = f"entry {number}"
        if isinstance(name, str) and name.isprintable():
            where += f" ({name})"
        try:
            key = ApiKeyEntry.model_validate(entry).to_api_key()
        except ValidationError as error:
            raise ServingError(f"api_key_file {file}", f"{where} {_describe_first_error(error)}.", _REMEDY) from None
        for earlier_number, earlier in enumerate(keys, start=1):
            if key.name == earlier.name or key.digest == earlier.digest:
                repeated_field = "name" if key.name == earlier.name else "key"
                problem = f"{where} has the same {repeated_field} as entry {earlier_number} ({earlier.name})."
                raise ServingError(f"api_key_file {file}", problem, _REMEDY)
        keys.append(key)
    return tuple(keys)


def make_single_key(key: str) -> ApiKey:
    """Returns the `ApiKey` for a single key from a text file or the environment."""
    return ApiKey(DEFAULT_KEY_NAME, hash_key(key))


def hash_key(key: str) -> bytes:
    """Returns the SHA-256 digest of a key."""
    return hashlib.sha256(key.encode()).digest()


class ApiKeyEntry(BaseConfig):
    """One entry of the YAML list."""

    name: str = Field(min_length=1, max_length=64, pattern=r"^[\w.@:+-]+$")
    """Name of the key in logs and metrics."""
    key: Annotated[str, Field(min_length=1)] | None = None
    """The key that the client sends."""
    sha256: Annotated[str, Field(pattern=r"^[0-9a-fA-F]{64}$")] | None = None
    """SHA-256 digest of the key, in place of `key`."""
    requests_per_minute: Count | None = None
    """Overrides `limits.requests_per_minute` for this key."""
    tokens_per_minute: Count | None = None
    """Overrides `limits.tokens_per_minute` for this key."""

    @model_validator(mode="after")
    def check_key_or_digest(self) -> Self:
        if (self.key is None) == (self.sha256 is None):
            raise ValueError("needs `key` or `sha256`, but not both")
        if self.key is not None and self.key.split() != [self.key]:
            raise ValueError("key is empty or contains whitespace")
        return self

    def to_api_key(self) -> ApiKey:
        """Returns the name, digest and limits of the entry."""
        digest = bytes.fromhex(self.sha256) if self.sha256 else hash_key(self.key or "")
        return ApiKey(self.name, digest, self.requests_per_minute, self.tokens_per_minute)


def _describe_first_error(error: ValidationError) -> str:
    """Describes the first validation error. Omits values and unknown field names, since either could be an API key."""
    details = error.errors(include_url=False, include_input=False)[0]
    if details["type"] == "value_error":
        return str(details["ctx"]["error"])
    if details["type"] == "extra_forbidden":
        return f"has an unknown field. Choose one of {', '.join(ApiKeyEntry.model_fields)}"
    message = f"{details['msg'][0].lower()}{details['msg'][1:]}"
    return f"{details['loc'][0]}: {message}" if details["loc"] else f"is not a mapping: {message}"


def _read_yaml_list(file: str) -> list[JsonValue]:
    import yaml

    from raylm.config.yaml_files import UniqueKeyLoader

    try:
        entries = yaml.load(_read_text(file), Loader=UniqueKeyLoader)  # noqa: S506  (a SafeLoader)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        line = f" at line {mark.line + 1}" if mark else ""
        # YAML's own message quotes the text, which may be a key.
        raise ServingError(f"api_key_file {file}", f"is not valid YAML{line}.", _REMEDY) from None
    if not isinstance(entries, list) or not entries:
        raise ServingError(f"api_key_file {file}", "is not a list of keys.", _REMEDY)
    return entries


def _read_text(file: str) -> str:
    try:
        return decode_text(to_local_path(file).read_bytes())
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise ServingError(
            f"api_key_file {file}",
            f"cannot be read: {reason}.",
            "Use a text file whose first line is the key, or a YAML list of keys.",
        ) from None


def _is_yaml(file: str) -> bool:
    return Path(file).suffix.lower() in (".yaml", ".yml")
