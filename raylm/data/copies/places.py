"""Decides where a dataset's files may be copied, so that no copy has readers that its file lacks."""

import re
from collections.abc import Sequence
from functools import cache, partial
from pathlib import PurePath

from raylm.storage.cache import locate_shared_cache, resolve_cache_root
from raylm.storage.filesystem import is_in_bucket
from raylm.storage.locations import parse_location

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
            return locate_shared_cache(storage_path)
        return None if PurePath(path).match(f"{UPLOADS_FOLDER}/*/*") else locate_private_cache()

    return tuple(map(locate, paths))


def _may_share(path: str, storage_path: str) -> bool:
    is_snapshot = _IN_SNAPSHOT.search(path)  # its rows came from the driver
    return parse_location(path).is_published or (is_in_bucket(path, storage_path) and not is_snapshot)
