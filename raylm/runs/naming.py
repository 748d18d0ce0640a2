"""Picks a new folder for a run without `output`."""

import hashlib
import itertools
from collections.abc import Iterator
from contextlib import contextmanager

from raylm.config.train import TrainConfig
from raylm.runs.run_dir import RunDir, is_unused, locate_run_dir, name_output, resolve_storage_uri
from raylm.utils.files import get_user_cache
from raylm.utils.locks import is_locked, lock_file


@contextmanager
def claim_output(config: TrainConfig) -> Iterator[TrainConfig]:
    """Yields the configuration with `output=auto` resolved to the first unused of NAME, NAME-2, NAME-3, …

    The folder is only created after the checks, so a lock elsewhere keeps runs that start together from sharing it.
    With `resume=auto` it's always NAME, so that a retried job finds its checkpoints.
    """
    if config.run.output != "auto" or config.training.resume == "auto":
        yield config
        return
    name = name_output(config)
    for number in itertools.count(1):
        run_config = config.run.model_copy(update={"output": name if number == 1 else f"{name}-{number}"})
        candidate = config.model_copy(update={"run": run_config})
        run = RunDir(locate_run_dir(candidate), uri=resolve_storage_uri(candidate))
        claim = get_user_cache("runs") / "claims" / hashlib.sha256(bytes(run.path)).hexdigest()[:16]
        if is_unused(run) and not is_locked(claim):
            with lock_file(claim):
                yield candidate
            return
