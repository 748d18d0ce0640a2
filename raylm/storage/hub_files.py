"""Reads Hugging Face Hub datasets through `huggingface_hub` and its cache, which holds each commit's listing and files.

A file's URL is `hf://ORG/NAME/PATH?revision=COMMIT`. Any node can open it with its own cache and token, while messages
and records, which drop the query, keep the same name across commits. Opening a file downloads it, except for Parquet,
which is streamed unless its whole dataset was small enough to download.
"""

import glob
import logging
import os
import posixpath
import shutil
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from io import RawIOBase
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.errors import DataError
from raylm.storage.hub_client import (
    as_connection_error,
    get_hub_cache,
    list_commit,
    log_once,
    read_range,
    resolve_revision,
    retry_request,
)
from raylm.storage.parquet_stream import open_parquet
from raylm.utils.formatting import format_command, format_gib

if TYPE_CHECKING:
    from huggingface_hub import RepoFile

logger = logging.getLogger(__name__)

HUB_SCHEME = "hf"
_REVISION = "?revision="
_MAX_PARQUET_BYTES = 10 * 2**30
"""Larger Parquet datasets are streamed even if they'd fit, so that a preview or a short run needn't wait for them."""
_QUIET_BYTES = 10 * 2**20
"""Smaller downloads aren't logged."""
_NUM_THREADS = 8


def split_hub_url(url: str) -> tuple[str, str]:
    """Returns the repository of an `hf://` URL and the path inside it, which may be empty."""
    parts = url.partition("://")[2].removeprefix("datasets/").partition(_REVISION)[0].strip("/").split("/")
    name = "/".join(parts[2:])
    return "/".join(parts[:2]), posixpath.normpath(name) if name else ""


def get_commit(url: str) -> str | None:
    """Returns the commit that a Hub file's URL is pinned to, or None for any other path."""
    return (url.partition(_REVISION)[2] or None) if url.startswith(f"{HUB_SCHEME}://") else None


def list_hub_files(repository: str, revision: str | None) -> dict[str, str]:
    """Maps each file's path in the repository to its pinned URL, sorted by path.

    Raises:
        ConnectionError: The name has no owner, or the repository or revision can't be found or accessed.
    """
    if "/" not in repository:
        raise ConnectionError("the name needs its owner, as in hf://ORG/NAME")
    commit = resolve_revision(repository, "dataset", revision)
    names = sorted(list_commit(repository, "dataset", commit))
    return {name: f"{HUB_SCHEME}://{repository}/{name}{_REVISION}{commit}" for name in names}


def find_hub_entry(url: str) -> "RepoFile":
    """Returns a file's entry in its commit's listing, with its size and hash.

    Raises:
        FileNotFoundError: The commit has no such file.
        ConnectionError: The listing isn't cached and can't be downloaded.
    """
    repository, name = split_hub_url(url)
    entries = list_commit(repository, "dataset", str(get_commit(url)))
    if name not in entries:  # a row can name any image
        raise FileNotFoundError(name)
    return entries[name]


def open_hub_file(url: str) -> RawIOBase:
    """Opens a file for random access, unbuffered. Raises OSError, or DataError if it won't fit."""
    if _is_parquet(url) and not _is_cached(url):
        return open_parquet(url, find_hub_entry(url).size, _read_range)
    _announce_download(_measure_missing([url]))
    return open(_fetch_file(url), "rb", buffering=0)


def is_read_from_cache(path: str) -> bool:
    """Returns whether a path is a Hub file that this node reads from its cache instead of streaming it."""
    return bool(get_commit(path)) and (not _is_parquet(path) or _is_cached(path))


def prepare_dataset(paths: Sequence[str]) -> None:
    """Makes sure that all of a dataset's Hub files can be read later, and ignores other paths.

    Raises:
        DataError: Parquet can be neither downloaded nor streamed, or the other files won't fit on the disk.
    """
    download_small_parquet(paths)
    missing = _measure_missing(paths)
    _check_room({url: size for url, size in missing.items() if not _is_parquet(url)})
    if streamed := [url for url in missing if _is_parquet(url)]:
        from huggingface_hub import is_offline_mode

        where = _name_dataset(streamed[0])
        problem = f"has {format_gib(sum(missing.values()))} GiB of Parquet that must be streamed from the Hub."
        if is_offline_mode():
            repository = split_hub_url(where)[0]
            pattern = os.path.commonprefix([split_hub_url(url)[1] for url in streamed])  # noqa: RUF071
            options = ["--repo-type", "dataset", "--revision", str(get_commit(streamed[0])), "--include", f"{pattern}*"]
            command = format_command(["hf", "download", repository, *options])
            raise DataError(where, problem, f"Unset HF_HUB_OFFLINE, or first run `{command}`.")
        log_once(f"{where} {problem}")


def download_small_parquet(paths: Iterable[str]) -> None:
    """Downloads all of a dataset's Parquet files from the Hub, or none if they're too large.

    Raises:
        DataError: A download fails.
    """
    missing = _measure_missing(filter(_is_parquet, paths))
    # Tokens and checkpoints often go to the same disk.
    if missing and sum(missing.values()) <= min(_MAX_PARQUET_BYTES, _measure_free_bytes() // 2):
        download_files(missing)


def download_files(urls: Iterable[str]) -> None:
    """Downloads any of a dataset's files that aren't in this node's cache yet.

    Raises:
        DataError: The files won't fit on disk, or a download fails.
    """
    missing = _measure_missing(urls)
    _announce_download(missing)
    try:
        with ThreadPoolExecutor(_NUM_THREADS) as threads:
            list(threads.map(_fetch_file, missing))
    except ConnectionError as error:
        raise DataError(_name_dataset(min(missing)), f"cannot be downloaded: {error}.") from None


def _announce_download(sizes: Mapping[str, int]) -> None:
    """Logs a large download. Raises DataError if it won't fit."""
    _check_room(sizes)
    num_bytes = sum(sizes.values())
    if num_bytes > _QUIET_BYTES:
        logger.info("downloading %s GiB of %s to %s", format_gib(num_bytes), _name_dataset(min(sizes)), get_hub_cache())


def _fetch_file(url: str) -> str:
    """Returns a file's path in the cache, downloading it if necessary."""
    from huggingface_hub import hf_hub_download

    repository, name = split_hub_url(url)
    with as_connection_error(repository, "dataset"):
        return retry_request(lambda: hf_hub_download(repository, name, repo_type="dataset", revision=get_commit(url)))


def _read_range(url: str, start: int, stop: int) -> bytes:
    repository, name = split_hub_url(url)
    return read_range(repository, "dataset", str(get_commit(url)), name, start, stop)


def _check_room(sizes: Mapping[str, int]) -> None:
    num_bytes = sum(sizes.values())
    if not num_bytes or num_bytes <= (free_bytes := _measure_free_bytes()):
        return
    problem = (
        f"needs a {format_gib(num_bytes)} GiB download, but {get_hub_cache()} has {format_gib(free_bytes)} GiB free."
    )
    remedy = "Free up space, or set HF_HUB_CACHE to a folder on a larger disk."
    urls = sorted(sizes)
    if len(urls) > 1:
        num_fitting = bisect_right(list(accumulate(sizes[url] for url in urls)), free_bytes // 2)
        pattern = _suggest_shards(urls[0], urls[max(1, num_fitting)])
        remedy += f" To use only some shards, set the path to a pattern such as {pattern} without `config` or `split`."
    raise DataError(_name_dataset(urls[0]), problem, remedy)


def _suggest_shards(first: str, excluded: str) -> str:
    """Returns a pattern that matches the first of some sorted URLs, but none from `excluded` on."""
    path = first.partition(_REVISION)[0]
    stem, suffix = os.path.splitext(path)
    length = len(os.path.commonprefix([first, excluded])) + 1  # noqa: RUF071  (a pattern can split a name)
    if length > len(stem):
        return glob.escape(path)
    return f"{glob.escape(stem[:length])}{'*/' * stem[length:].count('/')}*{suffix}"


def _measure_missing(paths: Iterable[str]) -> dict[str, int]:
    """Returns the size of each Hub file that isn't in this node's cache."""
    sizes = {path: find_hub_entry(path).size for path in paths if get_commit(path)}
    return {url: size for url, size in sizes.items() if not _is_cached(url)}


def _measure_free_bytes() -> int:
    return shutil.disk_usage(next(filter(Path.exists, [get_hub_cache(), *get_hub_cache().parents]))).free


def _is_cached(url: str) -> bool:
    from huggingface_hub import try_to_load_from_cache

    return isinstance(try_to_load_from_cache(*split_hub_url(url), revision=get_commit(url), repo_type="dataset"), str)


def _is_parquet(url: str) -> bool:
    return split_hub_url(url)[1].lower().endswith(".parquet")


def _name_dataset(url: str) -> str:
    return f"{HUB_SCHEME}://{split_hub_url(url)[0]}"
