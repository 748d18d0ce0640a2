"""Decides where a dataset's files may be copied, so that no copy has readers that its file lacks."""

import os
import re
from collections.abc import Sequence
from functools import cache, partial
from pathlib import PurePath

from raylm.storage.cache import CACHE_FOLDER, resolve_cache_root
from raylm.storage.filesystem import get_scheme, join_url, resolve_location, with_key
from raylm.storage.hub_files import HUB_SCHEME

UPLOADS_FOLDER = ".raylm-ui/files"
"""Where the web UI keeps uploads, each in a folder of its own."""
_IN_SNAPSHOT = re.compile(r"/datasets/[a-z]+-\d+-[0-9a-f-]{16,}/")


def locate_caches(paths: Sequence[str], setting: bool | str, storage_path: str | None = None) -> tuple[str | None, ...]:
    """Returns the cache for each file's rows and tokens, or None where there's none.

    Files from the Hub or the run's own bucket share a cache next to the runs. All others are cached privately on this
    node, except for uploads, which must be gone once they're deleted.

    Args:
        setting: `data.cache`. A location that it names gets everything.
        storage_path: `run.storage_path`. Never pass a stored run's, which would let a stranger choose where rows go.
    """
    if setting is not True:
        return (resolve_cache_root(setting),) * len(paths)
    locate_private_cache = cache(partial(resolve_cache_root, True))

    def locate(path: str) -> str | None:
        if storage_path and _may_share(path, storage_path):
            return _locate_shared_cache(storage_path)
        return None if PurePath(path).match(f"{UPLOADS_FOLDER}/*/*") else locate_private_cache()

    return tuple(map(locate, paths))


def is_in_bucket(path: str, uri: str) -> bool:
    """Returns whether a file is in the same bucket as a URI, at the same endpoint."""
    return bool(get_scheme(path) and get_scheme(uri)) and with_key(path, "") == with_key(uri, "")


def _may_share(path: str, storage_path: str) -> bool:
    is_snapshot = _IN_SNAPSHOT.search(path)  # its rows came from the driver
    return get_scheme(path) == HUB_SCHEME or (is_in_bucket(path, storage_path) and not is_snapshot)


def _locate_shared_cache(storage_path: str) -> str:
    if get_scheme(storage_path):
        return join_url(storage_path, CACHE_FOLDER)
    folder = f"{CACHE_FOLDER}-{os.getuid()}"  # one user can't write to another's folder
    return resolve_location(os.path.join(storage_path, folder))
