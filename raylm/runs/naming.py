"""Picks a new folder for a run without `output`."""

import hashlib
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager

from raylm.config.train import TrainConfig
from raylm.errors import RunDirError
from raylm.runs.opening import is_unused
from raylm.runs.run_dir import locate_run, name_output
from raylm.storage.files import get_user_cache
from raylm.storage.locks import is_locked, lock_file


@contextmanager
def claim_output(config: TrainConfig) -> Iterator[TrainConfig]:
    """Yields the configuration with `output=auto` resolved to the first unused of NAME, NAME-2, NAME-3, …

    The folder is only created after the checks, so a lock elsewhere keeps runs that start together from sharing it.
    With `resume=auto` it's always NAME, so that a retried job finds its checkpoints.

    Raises:
        RunDirError: It's unclear which run `overwrite` or `resume=auto` means.
    """
    if config.run.output != "auto":
        yield config
        return
    locate_run(config)  # so that its errors name the folder without a number
    name = name_output(config)
    if config.run.overwrite:
        raise RunDirError("overwrite", "needs a run to replace.", "Set output to its folder, or remove overwrite.")
    if config.training.resume == "auto":
        if not is_unused(locate_run(config.replace({"run.output": f"{name}-2"}))):
            problem = f"could mean {name} or a later run, such as {name}-2."
            raise RunDirError("resume=auto", problem, "Set output to the one to continue.")
        yield config
        return
    for number in itertools.count(1):
        candidate = config.replace({"run.output": name if number == 1 else f"{name}-{number}"})
        run = locate_run(candidate)
        claim = get_user_cache("runs") / "claims" / hashlib.sha256(os.fsencode(run.uri or run.path)).hexdigest()[:16]
        if is_unused(run) and not is_locked(claim):
            with lock_file(claim):
                yield candidate
            return
