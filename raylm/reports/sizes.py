"""`raylm runs --sizes`: measures the space that runs and caches take."""

from collections import Counter
from dataclasses import dataclass

from raylm.storage.cache import CACHE_FOLDER
from raylm.storage.files import locate_user_cache
from raylm.storage.paths import AnyPath, list_sizes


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
    for name, size in list_sizes(folder).items():
        sizes[name.partition("/")[0]] += size
    return sizes
