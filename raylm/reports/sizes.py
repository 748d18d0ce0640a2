"""`raylm runs --sizes`: measures the space that runs and caches take."""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from raylm.storage.cache import CACHE_FOLDER
from raylm.storage.files import locate_user_cache
from raylm.storage.paths import AnyPath
from raylm.storage.remote_path import RemotePath


@dataclass(frozen=True, slots=True)
class RunSize:
    """The size of a run's files. Weights that are hard-linked from an earlier stage count in both runs."""

    total_bytes: int
    checkpoints_bytes: int
    export_bytes: int


def measure_run(run: AnyPath) -> RunSize:
    """Returns the size of everything in a run directory."""
    sizes = _measure_entries(run)
    return RunSize(sizes.total(), sizes["checkpoints"], sizes["export"])


def measure_caches(folder: AnyPath) -> dict[str, int]:
    """Returns the bytes in this user's cache, and in any cache next to the runs in a folder, by location."""
    caches: list[AnyPath] = [locate_user_cache(), *folder.glob(f"{CACHE_FOLDER}*")]
    return {str(cache): _measure_entries(cache).total() for cache in caches if cache.is_dir()}


def format_size(num_bytes: int) -> str:
    """Returns a size as `0.3 MiB` or `15.0 GiB`."""
    return f"{num_bytes / 2**30:.1f} GiB" if num_bytes >= 2**30 else f"{num_bytes / 2**20:.1f} MiB"


def _measure_entries(folder: AnyPath) -> Counter[str]:
    """Returns the bytes in each of a folder's files and subfolders."""
    sizes = Counter[str]()
    for name, size in folder.list_sizes().items() if isinstance(folder, RemotePath) else _list_local_sizes(folder):
        sizes[name.partition("/")[0]] += size
    return sizes


def _list_local_sizes(folder: Path) -> Iterator[tuple[str, int]]:
    """Yields each file's size with the name of the entry that it's in. Only those entries are followed if they're
    links, since `checkpoints` may lead to a larger disk."""
    for entry in folder.glob("*"):
        nested = (Path(parent, name) for parent, _, names in os.walk(entry) for name in names)
        for file in nested if os.path.isdir(entry) else [entry]:
            with suppress(OSError):  # a running job deletes its old checkpoints
                yield entry.name, file.lstat().st_size
