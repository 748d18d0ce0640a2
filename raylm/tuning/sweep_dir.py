"""Where a sweep is kept: a folder, or object storage with a working copy on the driver's node.

In object storage, each trial is an ordinary stored run (runs/storage.py), and the driver uploads the sweep's own files
whenever it writes them. There's no lock, so a resumed sweep takes over (runs/ownership.py).
"""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Self

from raylm.errors import RunDirError
from raylm.runs import run_dir
from raylm.runs.attempts import ATTEMPTS_FILE
from raylm.runs.events import EVENTS_FILE
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.ownership import cancel_uploads, check_claim, claim, write_as_owner
from raylm.runs.run_dir import CONFIG_FILE, RunDir, locate_working_copies
from raylm.runs.storage import restore_history
from raylm.storage.filesystem import format_path, get_object_key, get_scheme, join_url
from raylm.storage.locks import lock_file
from raylm.storage.paths import AnyPath, copy_file, delete_path, list_names, to_location
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes
from raylm.storage.urls import to_local_path
from raylm.tuning.trials import TRIAL_FILE, TRIALS_FOLDER, locate_trial
from raylm.utils.threads import map_in_threads

SWEEP_FILE = "sweep.yaml"
BEST_FILE = "best.yaml"
MARKER = ".raylm-sweep"
"""Marks a folder as a raylm sweep, since other tools also write a `sweep.yaml`. The driver locks it, or in object
storage, writes its token there."""
_TRIAL_FILES = (TRIAL_FILE, CONFIG_FILE, ATTEMPTS_FILE, METRICS_FILE, EVENTS_FILE)
"""What the driver needs to rank, chart and export earlier trials. A trial that resumes fetches the rest."""


@dataclass(frozen=True, slots=True)
class SweepDir:
    """A sweep's location.

    Attributes:
        path: The sweep's folder, or the working copy if it has a `uri`.
        token: Identifies this driver.
    """

    path: Path
    uri: str | None = None
    token: str = field(default_factory=lambda: secrets.token_hex(8))

    @classmethod
    def locate(cls, location: str) -> Self:
        """Returns the sweep in a folder or at a URI, which needn't exist."""
        if not get_scheme(location):
            return cls(Path(os.path.abspath(to_local_path(location))))
        if not get_object_key(location).strip("/"):
            raise RunDirError(format_path(location), "is a whole bucket.", "Add a name for the sweep.")
        store = RemotePath.from_url(location)
        return cls(locate_working_copies(store.parent.url) / store.name, store.url)

    def __str__(self) -> str:
        return to_location(self.store)

    @property
    def store(self) -> AnyPath:
        """Where the sweep is kept: its URI, or else its folder."""
        return RemotePath.from_url(self.uri) if self.uri else self.path

    @property
    def storage_path(self) -> str | None:
        """The trials' `run.storage_path`."""
        return to_location(self.store.parent) if self.uri else None

    def locate_trial(self, number: int) -> RunDir:
        """Returns a trial's run directory."""
        path = locate_trial(self.path, number)
        return RunDir(path, uri=self.uri and join_url(self.uri, path.relative_to(self.path).as_posix()))

    def has_trials(self) -> bool:
        """Returns whether this is a sweep with trials to continue."""
        store = self.store
        files = (trial / name for trial in (store / TRIALS_FOLDER).glob("*") for name in (TRIAL_FILE, CONFIG_FILE))
        return (store / MARKER).is_file() and any(file.is_file() for file in files)

    def check_unused(self) -> None:
        """Raises RunDirError unless it's empty, or belongs to a sweep that ended before its first trial."""
        store = self.store
        if self.has_trials():
            remedy = "Choose another output, or continue it with resume=auto."
            raise RunDirError(str(store), "contains another sweep.", remedy)
        if store.is_file() or (list_names(store) and not (store / MARKER).is_file()):
            raise RunDirError(str(store), "is not empty and contains no sweep.", "Choose another output.")

    @contextmanager
    def open(self) -> Iterator[None]:
        """Locks the folder until the block ends, and fills a working copy. A driver elsewhere isn't disturbed yet."""
        with lock_file(self.path / MARKER):
            if self.uri:
                if not (self.store / MARKER).is_file():
                    (self.store / MARKER).write_bytes(b"")
                self._restore()
            yield

    def take_over(self) -> None:
        """Makes this driver a stored sweep's only writer, and fetches what an earlier one has written meanwhile."""
        if self.uri:
            claim(self.store / MARKER, self.token)
            self._restore(claims_trials=True)

    def check_ownership(self) -> None:
        """Raises TakenOverError if a newer driver has taken over. Pass it to `check_before_writes` to delete."""
        if self.uri:
            check_claim(self.store / MARKER, self.token)

    def claim_trial(self, number: int) -> RunDir:
        """Returns a trial's run directory for this driver to write to. Any earlier workers can no longer save there."""
        run = replace(self.locate_trial(number), token=self.token)
        if self.uri:
            self._write(run.path / run_dir.MARKER, self.token.encode())
            with check_before_writes(self.check_ownership):
                cancel_uploads(run.store)
        return run

    def upload(self, file: Path) -> str:
        """Stores a file that was just written below `path`, and returns its location."""
        if self.uri:
            self._write(file, file.read_bytes())
        return to_location(self.store / file.relative_to(self.path).as_posix())

    def _write(self, file: Path, content: bytes) -> None:
        store = self.store
        assert isinstance(store, RemotePath)
        write_as_owner(store, {file.relative_to(self.path).as_posix(): content}, self.check_ownership)

    def _restore(self, *, claims_trials: bool = False) -> None:
        for name in (TRIALS_FOLDER, SWEEP_FILE):
            delete_path(self.path / name)
        if (self.store / SWEEP_FILE).is_file():
            copy_file(self.store / SWEEP_FILE, self.path / SWEEP_FILE)
        numbers = [int(name) for name in list_names(self.store / TRIALS_FOLDER) if name.isdecimal()]
        list(map_in_threads(partial(self._restore_trial, claims=claims_trials), numbers))

    def _restore_trial(self, number: int, *, claims: bool) -> None:
        run = self.locate_trial(number)
        if claims and (run.store / TRIAL_FILE).is_file():
            self.claim_trial(number)
        run.path.mkdir(parents=True)
        restore_history(run, _TRIAL_FILES)
