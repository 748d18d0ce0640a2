"""Lists the files of a Hugging Face Hub dataset, and reads them with range requests.

A file's URL is `hf://ORG/NAME/PATH?revision=COMMIT`. Every node reads the same version, while messages and records,
which drop the query, keep the same name across commits. The token comes from each node's own login or `HF_TOKEN`.

`HfFileSystem` would list the repository again in every Ray task, and the Hub limits those API calls much more tightly
than downloads.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from io import SEEK_CUR, SEEK_END, SEEK_SET, RawIOBase
from typing import Any

from raylm.storage.urls import HUB_TIMEOUT_S

HUB_SCHEME = "hf"
_REVISION = "?revision="


def split_hub_url(url: str) -> tuple[str, str]:
    """Returns the repository of an `hf://` URL and the path inside it, which may be empty."""
    parts = url.partition("://")[2].removeprefix("datasets/").partition(_REVISION)[0].strip("/").split("/")
    return "/".join(parts[:2]), "/".join(parts[2:])


def get_commit(url: str) -> str | None:
    """Returns the commit that a Hub file's URL is pinned to, or None for any other path."""
    return (url.partition(_REVISION)[2] or None) if url.startswith(f"{HUB_SCHEME}://") else None


def list_hub_files(repository: str, revision: str | None) -> dict[str, str]:
    """Returns the pinned URL of each file by its path in the repository, sorted. Raises ConnectionError."""
    from huggingface_hub import HfApi

    with _as_connection_error():
        info = HfApi().dataset_info(repository, revision=revision, timeout=HUB_TIMEOUT_S)
        names = _list_names(info.id, info.sha)
    return {name: f"{HUB_SCHEME}://{info.id}/{name}{_REVISION}{info.sha}" for name in names}


class HubFile(RawIOBase):
    """A seekable file on the Hub. Each read is one request for exactly those bytes. Raises ConnectionError."""

    def __init__(self, url: str) -> None:
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        with _as_connection_error():
            self._url = hf_hub_url(*split_hub_url(url), repo_type="dataset", revision=get_commit(url))
            size = get_hf_file_metadata(self._url, retry_on_errors=True).size
        if size is None:
            raise ConnectionError("the Hub didn't send the file's size")
        self._size = size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = SEEK_SET) -> int:
        origins = {SEEK_SET: 0, SEEK_CUR: self._position, SEEK_END: self._size}
        self._position = max(0, origins[whence] + offset)
        return self._position

    def readall(self) -> bytes:
        return self.read(max(0, self._size - self._position)) or b""  # the default would request 8 KiB at a time

    def readinto(self, buffer: Any) -> int:
        from huggingface_hub import constants
        from huggingface_hub.utils import build_hf_headers, http_backoff  # type: ignore[attr-defined]

        target = memoryview(buffer)
        num_bytes = min(len(target), self._size - self._position)
        if num_bytes <= 0:
            return 0
        byte_range = f"bytes={self._position}-{self._position + num_bytes - 1}"
        with _as_connection_error():
            headers = {**build_hf_headers(), "Range": byte_range, "Accept-Encoding": "identity"}
            response = http_backoff("GET", self._url, headers=headers, timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT)
            response.raise_for_status()
        if len(response.content) != num_bytes:
            raise ConnectionError("the server at HF_ENDPOINT doesn't support range requests")
        target[:num_bytes] = response.content
        self._position += num_bytes
        return num_bytes


@cache
def _list_names(repository: str, commit: str) -> list[str]:
    from huggingface_hub import HfApi

    return sorted(HfApi().list_repo_files(repository, repo_type="dataset", revision=commit))


@contextmanager
def _as_connection_error() -> Iterator[None]:
    """Replaces the client's errors, whose messages can contain a signed download URL."""
    try:
        yield
    except Exception as error:  # the Hub library and its HTTP client have no common error class
        status = getattr(getattr(error, "response", None), "status_code", None)
        problem = f"the Hub returned {status}" if status else f"the request failed ({type(error).__name__})"
        if status in (401, 403):
            problem += ". A private or gated dataset needs `hf auth login` or HF_TOKEN on every node"
        raise ConnectionError(problem) from None
