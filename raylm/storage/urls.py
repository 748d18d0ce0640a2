"""Distinguishes URLs from local paths, and redacts their secrets before they reach files, reports or trackers.

The part after `?` can be the signature of a presigned URL, and the part before `@` a password. Both are replaced by
`REMOVED`. A configuration that is read from such a file then fails with a request for the full URL. Sweeps reject
URLs with secrets, because their trials read settings from files.
"""

import os
import re
import shlex
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raylm.errors import ConfigError

LOOPBACK = ("127.0.0.1", "::1", "localhost")
"""Names of hosts that only this machine can reach."""
ALL_INTERFACES = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Wildcard listening address -> the matching loopback address."""
HUB_TIMEOUT_S = 10
"""Timeout for model and dataset metadata requests to the Hugging Face Hub."""
_HIDDEN = "REMOVED"
_URL = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+.-]*)://((?P<user>[^/?#]*)@)?(?P<location>[^?]*)(?P<query>[?].*)?",
    re.IGNORECASE | re.DOTALL,
)
_MANGLED_URL = re.compile(r"(s3a?|gs|gcs|abfss?|hdfs|https?|hf):/(?!/)", re.IGNORECASE)
_HARMLESS = re.compile(
    r"\?((endpoint_override|region|revision|scheme|enable_tls|credential_kind|retry_limit_seconds"
    r"|force_virtual_addressing)=[^&]*(&|$))+"
)
"""Options of object storage and the Hub that contain no secrets."""
_ABSOLUTE_PATH = re.compile(r"(?:file:/*|sqlite:/*)?(/[^\s/]+(/.+|\.\S+))")
"""Does not match a command for a model, such as /no_think."""
_BUCKET_PATH = re.compile(r"(?:s3|gs|gcs|abfss?|hdfs):/(/[^?]+).*")
_SECRET_NAME = r"[\w.-]*(token|key|secret|password|passwd|pass|pwd|auth|authorization|credentials?|cookie)"
_SECRET_OPTION = re.compile(rf"-{_SECRET_NAME}", re.IGNORECASE)
_SECRET_VALUE = re.compile(rf"({_SECRET_NAME}[\"']?\s*[=:]\s*).+", re.IGNORECASE | re.DOTALL)
_KNOWN_KEY = re.compile(r"\b(sk-|hf_|ghp_|xox[bp]-)[\w-]{8,}")
"""Keys of OpenAI and similar services, Hugging Face, GitHub and Slack."""
_SECRET_VARIABLE = re.compile(r"KEY|TOKEN|SECRET|PASSWORD|PASSWD|CREDENTIAL", re.IGNORECASE)
_MIN_SECRET_LENGTH = 6
"""Minimum length of a secret. Shorter values could occur in a message by chance."""


def to_local_path(location: str | Path) -> Path:
    """Returns a path from the user with `~` expanded.

    Raises:
        ConfigError: For a URI, which `Path` would turn into a folder named `s3:`.
    """
    text = os.fspath(location)
    check_not_mangled(text)
    if _URL.fullmatch(text):
        remedy = "Use a local or shared disk, and copy the files to or from object storage yourself."
        raise ConfigError(hide_secrets(text), "is a URI, but only a path works here.", remedy)
    return Path(os.path.expanduser(text))


def check_not_mangled(location: str) -> None:
    """Raises ConfigError for a URI that has lost a slash, usually by passing through `Path`."""
    if match := _MANGLED_URL.match(location):
        remedy = f"Write {match[0]}/…, and in Python pass it as a string, not a Path."
        raise ConfigError(f"{match[0]}…", "is a URI with a missing slash.", remedy)


def make_local_url(host: str, port: int, *, has_tls: bool) -> str:
    """Returns the URL at which clients on this machine reach a server that listens on host:port."""
    host = ALL_INTERFACES.get(host, host)
    if ":" in host:  # IPv6
        host = f"[{host}]"
    scheme = "https" if has_tls else "http"
    return f"{scheme}://{host}:{port}"


def hide_secrets(value: Any) -> Any:
    """Removes queries and passwords from all URLs in a JSON value. Other strings do not change."""
    if isinstance(value, Mapping):
        return {key: hide_secrets(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(hide_secrets(inner) for inner in value)
    match = _URL.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return value
    on_web = match["scheme"].lower() in ("http", "https")
    user = match["user"]
    location = match["location"]
    query = match["query"] or ""
    if on_web and "#" in location:  # in object storage, keys may contain it
        location = location.partition("#")[0]
        query = "#"
    if user and (on_web or ":" in user):
        user = _HIDDEN
    if query and (on_web or not _HARMLESS.fullmatch(query)):
        query = f"?{_HIDDEN}"
    if user:
        location = f"{user}@{location}"
    return f"{match['scheme']}://{location}{query}"


def hide_folders(value: Any) -> Any:
    """Shortens the absolute paths and bucket URIs in a published JSON value, because they name users and projects.

    A path in the working directory becomes relative. Any other keeps its last part: `/home/ann/sft/export` becomes
    `sft/export`, and `/data/rows.jsonl` becomes `rows.jsonl`.
    """
    if isinstance(value, Mapping):
        return {key: hide_folders(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(hide_folders(inner) for inner in value)
    match = (_ABSOLUTE_PATH.fullmatch(value) or _BUCKET_PATH.fullmatch(value)) if isinstance(value, str) else None
    if match is None:
        return value
    path = Path(match[1])
    working = Path.cwd()
    if path.is_relative_to(working) and working not in Path.home().parents:
        return str(path.relative_to(working))
    return "/".join(path.parts[-2:]).lstrip("/") if path.name in ("export", "adapter") else path.name


def hide_arguments(command: str) -> str:
    """Removes secrets from a command line: values of options and variables with names such as `--token` or `API_KEY`,
    keys of well-known services, and secrets in URLs."""
    try:
        words = shlex.split(command)
    except ValueError:  # an open quote
        words = command.split()
    hidden = []
    for previous, word in pairwise(["", *words]):
        if _SECRET_OPTION.fullmatch(previous) and not word.startswith("--"):
            hidden.append(_HIDDEN)
        elif " " in word:  # a command after `sh -c`, or a header such as `Authorization: Bearer abc`
            hidden.append(_SECRET_VALUE.sub(rf"\g<1>{_HIDDEN}", hide_arguments(word)))
        else:
            hidden.append(_hide_in_word(word))
    return command if hidden == words else shlex.join(hidden)


def _hide_in_word(word: str) -> str:
    if ".py:" in word:  # a function, whose file can have any name
        return word
    url = _URL.search(word)
    if url and not _SECRET_VALUE.search(word[: url.start() + 1]):
        return word[: url.start()] + hide_secrets(url[0])
    return _KNOWN_KEY.sub(_HIDDEN, _SECRET_VALUE.sub(rf"\g<1>{_HIDDEN}", word))


def has_hidden_part(url: str) -> bool:
    """Returns whether `hide_secrets` has removed a part of a URL."""
    return url.endswith(f"?{_HIDDEN}") or f"://{_HIDDEN}@" in url


def redact_secrets(text: str) -> str:
    """Removes credentials and queries from URLs, and replaces the values of secret environment variables."""
    text = re.sub(r"://[^/\s'\"]*@", "://", text)
    text = re.sub(r"\b\w+://[^\s'\"]+", lambda url: hide_secrets(url[0]), text)
    secrets = [
        value
        for name, value in os.environ.items()
        if _SECRET_VARIABLE.search(name) and len(value) >= _MIN_SECRET_LENGTH
    ]
    for value in sorted(secrets, key=len, reverse=True):
        text = text.replace(value, "***")
    return text


def is_server_url(model: str) -> bool:
    """Returns whether a model is given as a server's URL."""
    return model.lower().startswith(("http://", "https://"))


def bypass_proxy(*hosts: str) -> None:
    """Adds loopback and `hosts` to this process's no_proxy, for clients that Ray or the user's code builds."""
    from urllib.request import getproxies

    direct_hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or ""
    if getproxies().keys() & {"http", "all"} and direct_hosts != "*":
        names = dict.fromkeys([*direct_hosts.split(","), "127.0.0.1", *hosts])
        direct_hosts = ",".join(filter(None, names))
        os.environ.update(no_proxy=direct_hosts, NO_PROXY=direct_hosts)


def is_loopback_url(url: str) -> bool:
    """Returns whether a URL points to this machine, which a proxy couldn't reach."""
    return urlsplit(url).hostname in (*LOOPBACK, *ALL_INTERFACES)
