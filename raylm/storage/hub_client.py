"""Asks the Hugging Face Hub about a model's or dataset's commits, and falls back to its cache without a network.

The Hub library retries requests and waits out rate limits, but behind a firewall it waits for minutes. So a request
with a short timeout always goes first. If that gets no answer, this process asks only for what it can't do without,
until `_OUTAGE_S` have passed.
"""

import logging
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeVar
from urllib.parse import quote

from raylm.errors import ON_EVERY_NODE
from raylm.storage.files import write_atomically
from raylm.storage.urls import HUB_TIMEOUT_S

if TYPE_CHECKING:
    from huggingface_hub import RepoFile

logger = logging.getLogger(__name__)
T = TypeVar("T")
RepoType = Literal["model", "dataset"]

_OUTAGE_S = 600
_CONNECT_TIMEOUT_S = 3
"""For requests that the cache can answer. It applies to each of the Hub's addresses in turn."""
_RETRY_DELAYS_S = (1, 2, 4)
_TRANSIENT_STATUSES = (408, 429, 500, 502, 503, 504)
_LOGIN = f"A private repository needs `hf auth login` or HF_TOKEN, and a mirror HF_ENDPOINT. {ON_EVERY_NODE}"
_ADVICE = {401: _LOGIN, 403: _LOGIN, 429: "Wait a few minutes, or raise your rate limit with `hf auth login`"}
_outages: dict[tuple[str, Path], float] = {}
"""When the Hub last failed to answer, by endpoint and cache."""


class GatedError(ConnectionError):
    """A repository exists, but its owner hasn't granted access."""


def resolve_revision(repository: str, kind: RepoType, revision: str | None) -> str:
    """Returns a revision's commit, or the last known one if the Hub is unavailable.

    Raises:
        ConnectionError: The repository or revision is unknown or inaccessible.
    """
    from huggingface_hub import is_offline_mode

    known = find_cached_commit(repository, kind, revision)
    if known and (known == revision or is_offline_mode()):
        return known
    with as_connection_error(repository, kind):
        try:
            latest = ask_for_commit(repository, kind, revision, is_needed=not known)
        except Exception as error:
            if not known or _get_status(error) not in (None, *_TRANSIENT_STATUSES):
                raise
            log_once("the Hugging Face Hub is unavailable, so cached models and datasets are used")
            return known
    if latest != known:  # the library only stores it after a request of its own, without a timeout or retries
        reference = locate_repository(repository, kind) / "refs" / (revision or "main")
        with suppress(OSError):  # the cache may be read-only
            reference.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(reference, latest)
    return latest


def find_cached_commit(repository: str, kind: RepoType, revision: str | None) -> str | None:
    """Returns a revision's last known commit, without a request."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HFValidationError, RevisionResolutionError

    with suppress(HFValidationError, RevisionResolutionError):
        return HfApi().resolve_revision(repository, repo_type=kind, revision=revision, local_files_only=True).resolved
    return None


def ask_for_commit(repository: str, kind: RepoType, revision: str | None, *, is_needed: bool) -> str:
    """Asks with a short timeout, and passes on the errors. Only if the answer `is_needed` does it wait out rate limits
    and server errors, or ask at all during an outage."""
    from huggingface_hub import constants, is_offline_mode
    from huggingface_hub.utils import (  # type: ignore[attr-defined]
        build_hf_headers,
        hf_raise_for_status,
        http_backoff,
        validate_repo_id,
    )

    validate_repo_id(repository)
    route = (constants.ENDPOINT, get_hub_cache())
    if not is_needed and time.time() < _outages.get(route, 0) + _OUTAGE_S:
        raise TimeoutError
    try:
        response = http_backoff(
            "GET",
            f"{constants.ENDPOINT}/api/{kind}s/{repository}/revision/{quote(revision or 'main', safe='')}",
            headers=build_hf_headers(),
            timeout=HUB_TIMEOUT_S if is_needed else (_CONNECT_TIMEOUT_S, HUB_TIMEOUT_S),
            retry_on_exceptions=(),
            retry_on_status_codes=_TRANSIENT_STATUSES if is_needed else (),
        )
    except Exception as error:
        if not (_get_status(error) or is_offline_mode()):
            _outages[route] = time.time()
        raise
    _outages.pop(route, None)
    hf_raise_for_status(response)
    return str(response.json()["sha"])


def list_commit(repository: str, kind: RepoType, commit: str) -> dict[str, "RepoFile"]:
    """Returns a commit's files by path. Raises ConnectionError if the listing isn't cached and can't be downloaded."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils.tqdm import disable_progress_bars

    if entries := find_cached_listing(repository, kind, commit):
        return entries
    # Only a snapshot stores the listing. Fetching a file that's always there also proves access.
    pattern = "config.json" if kind == "model" else ".gitattributes"
    with as_connection_error(repository, kind), disable_progress_bars():
        retry_request(lambda: snapshot_download(repository, repo_type=kind, revision=commit, allow_patterns=pattern))
        listing = _locate_listing(repository, kind, commit)
        with suppress(OSError):  # the library makes it private, even in a shared cache
            listing.chmod(listing.parent.stat().st_mode & 0o666)
        return _read_listing(repository, kind, commit, get_hub_cache())


def find_cached_listing(repository: str, kind: RepoType, commit: str) -> dict[str, "RepoFile"]:
    """Returns the result of `list_commit` if it's cached, and otherwise no files."""
    from huggingface_hub.errors import CachedRepoTreeNotFoundError

    if os.access(_locate_listing(repository, kind, commit), os.R_OK):  # or the library warns about another user's
        with suppress(CachedRepoTreeNotFoundError):
            return _read_listing(repository, kind, commit, get_hub_cache())
    return {}


def locate_repository(repository: str, kind: RepoType, cache: str | None = None) -> Path:
    """Returns a model's or dataset's folder in the cache, which may not exist."""
    return Path(cache or get_hub_cache(), f"{kind}s--{repository.replace('/', '--')}").absolute()


def _locate_listing(repository: str, kind: RepoType, commit: str) -> Path:
    return locate_repository(repository, kind) / "trees" / f"{commit}.json"


@cache
def _read_listing(repository: str, kind: RepoType, commit: str, folder: Path) -> dict[str, "RepoFile"]:
    from huggingface_hub import get_cached_repo_tree

    entries = get_cached_repo_tree(repository, repo_type=kind, revision=commit, cache_dir=folder)
    return {entry.path: entry for entry in entries}


def read_range(repository: str, kind: RepoType, commit: str, name: str, start: int, stop: int) -> bytes:
    """Reads part of a file in one request. `HfFileSystem` would add API calls, which the Hub limits more tightly.

    Raises:
        ConnectionError: The request fails.
    """
    from huggingface_hub import constants, hf_hub_url
    from huggingface_hub.utils import build_hf_headers, http_stream_backoff  # type: ignore[attr-defined]

    with as_connection_error(repository, kind):
        address = hf_hub_url(repository, name, repo_type=kind, revision=commit)
        headers = {**build_hf_headers(), "Range": f"bytes={start}-{stop - 1}", "Accept-Encoding": "identity"}
        timeout_s = constants.HF_HUB_DOWNLOAD_TIMEOUT
        with http_stream_backoff("GET", address, headers=headers, timeout=timeout_s) as response:
            response.raise_for_status()
            is_larger = int(response.headers.get("Content-Length", 0)) > stop - start
            content = b"" if is_larger else response.read()  # it would be the whole file
    if len(content) != stop - start:
        raise ConnectionError("the server at HF_ENDPOINT doesn't support range requests")
    return content


def get_hub_cache() -> Path:
    """Returns the Hub library's cache folder."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE)


@cache
def log_once(message: str) -> None:
    """Logs a message unless this process already has."""
    logger.info("%s", message)


def retry_request(request: Callable[[], T]) -> T:
    """Retries a download after a server error from the CDN, which the library doesn't."""
    from huggingface_hub.errors import HfHubHTTPError

    for delay_s in _RETRY_DELAYS_S:
        try:
            return request()
        except HfHubHTTPError as error:
            if error.response.status_code < 500:
                raise
            time.sleep(delay_s)
    return request()


def _get_status(error: BaseException) -> int | None:
    response = getattr(error, "response", None) or getattr(error.__cause__, "response", None)
    return response.status_code if response else None


@contextmanager
def as_connection_error(repository: str, kind: RepoType) -> Iterator[None]:
    """Replaces the client's errors, and edits its warnings, since both can contain a signed download URL."""
    for module in ("file_download", "utils._http"):
        logging.getLogger(f"huggingface_hub.{module}").addFilter(_hide_signatures)
    try:
        yield
    except Exception as error:  # the Hub library and its HTTP client have no common error class
        response = getattr(error, "response", None)
        if response is None or response.headers.get("X-Error-Code") != "GatedRepo":
            raise ConnectionError(_describe_failure(error)) from None
        page = f"https://huggingface.co/{'datasets/' if kind == 'dataset' else ''}{repository}"
        login = f", then run `hf auth login` or set HF_TOKEN. {ON_EVERY_NODE}" if response.status_code == 401 else ""
        raise GatedError(f"it's gated. Ask for access at {page}{login}") from None


def _hide_signatures(record: logging.LogRecord) -> bool:
    record.msg = re.sub(r"(://[^\s?]+)\?\S+", r"\1", record.getMessage())
    record.args = ()
    return True


def _describe_failure(error: Exception) -> str:
    from huggingface_hub import is_offline_mode

    if is_offline_mode():
        return (
            f"it isn't in {get_hub_cache()}, and HF_HUB_OFFLINE is set. Run once without HF_HUB_OFFLINE to download it"
        )
    if status := _get_status(error):
        return f"the Hub returned {status}" + (f". {_ADVICE[status]}" if status in _ADVICE else "")
    if isinstance(error, OSError) and error.strerror:
        return f"{get_hub_cache()} can't be written ({error.strerror}). Set HF_HUB_CACHE to another folder"
    cause = type(error.__cause__ or error).__name__
    return f"the request failed ({cause}). A mirror needs HF_ENDPOINT, and a proxy HTTPS_PROXY. {ON_EVERY_NODE}"
