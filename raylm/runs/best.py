"""`SWEEP/best` stands for a sweep's winning trial. It's a link, or a small file where there are no links."""

import re
from contextlib import suppress
from pathlib import Path

from raylm.storage.paths import AnyPath, write_file

BEST = "best"
_TRIAL = re.compile(r"trials/\d+")


def link_best(sweep: AnyPath, trial: str) -> None:
    """Makes `best` point to a trial, such as `trials/0003`."""
    link = sweep / BEST
    if isinstance(link, Path):
        link.unlink(missing_ok=True)
        with suppress(OSError):  # Google Drive and mounted buckets have no symlinks
            link.symlink_to(trial)
            return
    write_file(link, trial.encode())


def follow_best(path: AnyPath) -> AnyPath:
    """Returns what a `best` file points to, also for a folder in it, such as `best/export`. Other paths are kept."""
    if path.name != BEST:
        return follow_best(path.parent) / path.name if path.parent.name == BEST else path
    if not path.is_file():
        return path
    with path.open("rb") as file:
        trial = file.read(100).decode(errors="replace")
    return path.parent / trial if _TRIAL.fullmatch(trial) else path
