"""Prepares a `generate` or `score` call whose data are Python objects, such as a DataFrame."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

from raylm.cluster.connection import uses_cluster
from raylm.config.data import find_object_type
from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.data.snapshots.folders import snapshot_for_results
from raylm.data.snapshots.objects import LoadedConfig
from raylm.inference.tables import Frames
from raylm.storage.files import get_user_cache
from raylm.utils.keys import compute_key

JobT = TypeVar("JobT", GenerateConfig, ScoreConfig)
_SAME_CALL = {"overwrite", "resume", "on_error", "max_tokens", "max_model_len"}
"""Settings that may change while a call continues."""


def uses_cache(loaded: LoadedConfig[JobT]) -> bool:
    """Returns whether a call's files go to the user's cache. Other nodes couldn't read them there."""
    config = loaded.config
    return bool(loaded.objects) and "output" not in config.model_fields_set and not uses_cluster(config.cluster_address)


@contextmanager
def save_objects(loaded: LoadedConfig[JobT]) -> Iterator[tuple[JobT, Frames]]:
    """Yields the settings with files in place of the objects, and the DataFrames behind those files.

    In the cache, each combination of rows and settings has its own output, so an interrupted call continues.
    """
    config = loaded.config
    if not uses_cache(loaded):
        with snapshot_for_results(loaded, config.output, max_rows=config.max_rows, overwrite=config.overwrite) as saved:
            yield saved, _list_frames(loaded, saved)
        return
    cache = get_user_cache("outputs")
    with snapshot_for_results(loaded, cache / "calls", max_rows=config.max_rows, is_shared=True) as saved:
        name = f"{compute_key(saved.model_dump(mode='json', exclude=_SAME_CALL))}.jsonl"
        changes = {"output": str(cache / name), "overwrite": saved.overwrite or not getattr(saved, "resume", False)}
        yield saved.replace(changes), _list_frames(loaded, saved)


def _list_frames(loaded: LoadedConfig[JobT], saved: JobT) -> Frames:
    """The copies keep their rows if the caller goes on to sort or edit the originals."""
    frames = (item for item in loaded.objects if find_object_type(item.value) == "pandas.DataFrame")
    return {saved.data[item.index].path: item.value.copy() for item in frames}
