"""Finds and caches the runs, sweeps and evaluations in the runs folder."""

import math
import os
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, Literal, TypeVar
from urllib.parse import urlencode

from raylm.errors import RaylmError
from raylm.evaluation.display.page import REPORT_DATA_FILE, EvaluationReport, read_evaluation_report
from raylm.evaluation.folders import scores_answers
from raylm.reports.curves import Series, read_series
from raylm.reports.listing import RunSummary, summarize_run
from raylm.reports.run_evaluation import URGENCY
from raylm.runs.events import EVENTS_FILE, read_start_time
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.resolve import find_exported_step
from raylm.runs.run_dir import CONFIG_FILE
from raylm.runs.run_dir import MARKER as RUN_MARKER
from raylm.storage.locks import is_locked
from raylm.storage.paths import read_file_version
from raylm.tuning.sweep_dir import MARKER as SWEEP_MARKER
from raylm.ui.folder import NotFoundError, locate

Kind = Literal["run", "sweep", "evaluation"]
ValueT = TypeVar("ValueT")

REPLACED = "has been replaced by another run"
_MARKERS: dict[Kind, str] = {"run": RUN_MARKER, "sweep": SWEEP_MARKER, "evaluation": REPORT_DATA_FILE}
_MAX_CACHED_SERIES = 32
"""The metrics of 100,000 steps need about 25 MB."""
_MAX_CACHED_SUMMARIES = 10_000


@dataclass(frozen=True, slots=True)
class ListedEvaluation:
    """An entry in the evaluation list.

    Attributes:
        results: Each is a task with its metric, the new model's value, and the verdict. Bad news comes first, and
            answers come before losses.
        changes: See `Catalog.list_changes`.
    """

    name: str
    against: str
    results: list[tuple[str, str, str]]
    files: list[str]
    time: float | None
    changes: dict[str, str]


class _FileCache(Generic[ValueT]):
    """Values that were read from folders. It keeps one for each of the folders that were used last."""

    def __init__(self, max_size: int) -> None:
        self._max_size = max_size
        self._entries = OrderedDict[Path, tuple[Hashable, ValueT]]()
        self._lock = threading.Lock()  # so that the requests of one page do not all read the same file

    def get(self, folder: Path, version: Hashable, read: Callable[[], ValueT]) -> ValueT:
        """Returns the value of a folder. Reads it again if `version` has changed."""
        with self._lock:
            entry = self._entries.pop(folder, None)
            if entry is None or entry[0] != version:
                entry = (version, read())
            self._entries[folder] = entry
            if len(self._entries) > self._max_size:
                self._entries.popitem(last=False)
            return entry[1]


class Catalog:
    """The contents of the operator's folder. Names are paths relative to it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self._series = _FileCache[dict[str, Series]](_MAX_CACHED_SERIES)
        self._summaries = _FileCache[RunSummary](_MAX_CACHED_SUMMARIES)

    def walk(self) -> Iterator[tuple[Kind, str]]:
        """Yields the kind and name of everything in the folder, without trials of sweeps. Follows no links."""
        for parent, folders, files in os.walk(self.folder):
            kind = next((kind for kind, marker in _MARKERS.items() if marker in files), None)
            if kind:
                yield kind, self.name(Path(parent))
            folders[:] = [] if kind else sorted(name for name in folders if not name.startswith("."))

    def name(self, path: Path) -> str:
        """Returns the name of a path in the folder."""
        return path.relative_to(self.folder).as_posix()

    def locate(self, kind: Kind, name: str) -> Path:
        """Returns the folder of a run, sweep or evaluation.

        Raises:
            NotFoundError: The name doesn't match a folder of this kind, or the folder links to a file outside the runs
                folder.
        """
        path = locate(self.folder, name)
        if not (path / _MARKERS[kind]).is_file():
            raise NotFoundError(name, f"is not {'an' if kind == 'evaluation' else 'a'} {kind}.")
        with os.scandir(path) as entries:  # a link to a folder, such as `checkpoints`, can lead to a larger disk
            links = [Path(entry.path) for entry in entries if entry.is_symlink() and entry.is_file()]
        for link in links:
            if not link.resolve().is_relative_to(self.folder):
                raise NotFoundError(name, f"has a link, {link.name}, that leads out of the runs folder.")
        return path

    def read_series(self, name: str) -> dict[str, Series]:
        """Returns a run's metrics. Raises NotFoundError if there's no such run."""
        path = self.locate("run", name)
        return self._series.get(path, read_version(path / METRICS_FILE), lambda: read_series(path))

    def summarize_run(self, name: str) -> RunSummary | None:
        """Summarizes a run, or returns None if it hasn't started.

        Raises:
            NotFoundError: There's no such run.
            RunDirError: Its configuration isn't in a format that this version of raylm can read.
        """
        path = self.locate("run", name)
        if not (path / CONFIG_FILE).is_file():
            return None
        files = (path, path / METRICS_FILE, path / EVENTS_FILE, path / CONFIG_FILE)
        version = (*map(read_version, files), is_locked(path / RUN_MARKER))
        return self._summaries.get(path, version, lambda: summarize_run(path, self.folder))

    def find(self, kind: Kind, path: Path) -> str | None:
        """Returns the name of what's at a path that a stored file gives, or None if it's gone or outside the folder."""
        with suppress(ValueError, NotFoundError):
            return self.name(self.locate(kind, self.name(Path(os.path.normpath(path)))))
        return None

    def find_folder(self, path: Path) -> Path | None:
        """Like `find`, but returns the path of any folder."""
        with suppress(ValueError, NotFoundError):
            return locate(self.folder, self.name(Path(os.path.normpath(path))))
        return None

    def link(self, kind: Kind, start: Path, paths: Iterable[str]) -> dict[str, str]:
        """Returns the page of each path, relative to `start`, that `find` finds."""
        return {path: format_url(kind, name) for path in paths if (name := self.find(kind, start / path))}

    def summarize_evaluation(self, name: str) -> ListedEvaluation | None:
        """Summarizes an evaluation. Returns None if another program wrote the report.json."""
        try:
            path = self.locate("evaluation", name)
            report = read_evaluation_report(path)
        except RaylmError:
            return None
        headings, *rows = report.table
        column = headings.index(report.models[-1], 3)
        judged = list(zip(rows, report.verdicts, strict=True))
        judged.sort(key=lambda row: (URGENCY.get(row[1], 0), scores_answers(row[0][1])), reverse=True)
        results = [(f"{cells[0]} {cells[1]}", cells[column], verdict) for cells, verdict in judged]
        against = report.models[0] if len(report.models) > 1 else ""
        files = list(report.files.values())
        return ListedEvaluation(name, against, results, files, report.time, self.list_changes(path, report))

    def list_changes(self, path: Path, report: EvaluationReport) -> dict[str, str]:
        """Returns model -> what has happened to it, for the runs that no longer hold the model in a report."""
        changes = {}
        for model, link in report.runs.items():
            if name := self.find("run", path / link):
                run = self.folder / name
                started = read_start_time(run)
                evaluated = report.exports.get(model)
                if (started != evaluated.started) if evaluated else started > (report.time or math.inf):
                    changes[model] = REPLACED
                elif evaluated and (step := find_exported_step(run)) not in (None, evaluated.step):
                    changes[model] = f"has exported step {step:,} since"
        return changes


def format_url(kind: Kind, name: str) -> str:
    """Returns the address of a run's, sweep's or evaluation's page."""
    return f"#/{kind}?{urlencode({'name': name})}"


def read_version(path: Path) -> str | None:
    """Returns a value that changes when a file does, or None if it's missing."""
    try:
        return read_file_version(path)
    except FileNotFoundError:
        return None
