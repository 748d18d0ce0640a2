"""Streams data to the workers: an actor on the driver's node prepares every window after the first during training.

When a worker starts a window, it requests the next. The feeder reads (data/streaming/window_reader.py) and checks
it once for all workers, and keeps it in its own node's object store, so losing a worker node loses no data. A window
depends only on its number, so the feeder can restart safely.
"""

import json
import logging
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.cluster.connection import quiet_ray, require_ray
from raylm.cluster.node_calls import get_results, start_actor
from raylm.config.train import TrainConfig
from raylm.console.worker_log import log_actor_to_events
from raylm.data.batching.reader import FetchWindow
from raylm.data.batching.split import HeldOutRows
from raylm.data.problems import DropReason
from raylm.data.streaming.window_reader import WindowedDataset
from raylm.data.tokenization.report import SAMPLING_TOLERANCE, DataReport
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from raylm.runs.events import Message, Send
from raylm.runs.run_dir import COUNTS_FILE, OTHER_TOOLS_FILE, REJECTED_FILE, RunDir
from raylm.storage.files import write_atomically
from raylm.trainer.data import WorkerData
from raylm.trainer.job import WorkerJob
from raylm.training.data.datasets import PreparedData, open_reader, select_training_rows
from raylm.training.data.overlap import ValidationRows
from raylm.utils.formatting import format_count, format_labeled

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle

logger = logging.getLogger(__name__)

_NUM_KEPT = 3
"""Number of windows that the feeder keeps: the current one, the next one, and one for ranks that are behind."""
_MAX_CALLS = 256
"""Number of window requests that the feeder handles at once. Any more wait in the actor's queue."""
_MAX_RETRIES = 3
_SKIP_ROW = "Set on_bad_row=quarantine to skip it. A changed file needs a new run."


@contextmanager
def feed_workers(job: WorkerJob, data: PreparedData, send: Send) -> Iterator[WorkerData]:
    """Yields the workers' data. A feeder streams any windows after the first until the block ends."""
    with ExitStack() as stack:
        if not data.is_fully_read:  # even after an error, whose message may point to the rejected rows
            stack.callback(lambda: data.write_summary(job.run_dir, collect_reports(job.run_dir, data.report)))
        fetch_window = stack.enter_context(run_feeder(job, data, send)) if data.needs_feeder else None
        yield WorkerData(data.table, data.order, fetch_window, data.evaluation, data.prompts)


@dataclass(frozen=True, slots=True)
class FeederJob:
    """What the feeder needs.

    Attributes:
        first_report: The counts of the first window. None if the driver has already counted and checked all windows.
        send: Gets its messages.
        digests: See `PreparedData.digests`.
    """

    config: TrainConfig
    run_dir: RunDir
    dataset: WindowedDataset
    held_out: HeldOutRows | ValidationRows | None
    first_report: DataReport | None
    send: Send
    digests: tuple[str, ...] = ()

    @classmethod
    def from_data(cls, config: TrainConfig, run: RunDir, data: PreparedData, send: Send) -> "FeederJob":
        """Returns the job that continues from the driver's first window."""
        first_report = None if data.is_fully_read else data.report
        return cls(config, run, data.dataset, data.held_out, first_report, send, data.digests)


class WindowChecker:
    """Reads and checks windows. Stores the report of each window that the driver has not read."""

    def __init__(self, job: FeederJob) -> None:
        self._job = job
        self._reader = open_reader(job.config, job.dataset, is_background=True)
        self._reports = _read_reports(job.run_dir.windows)
        self._reported_parts = set(job.first_report.omitted if job.first_report else ())
        first_sources = job.first_report.sources if job.first_report else ()
        self._reported_drops = {source.path for source in first_sources if source.drops_many_tokens}
        job.run_dir.windows.mkdir(exist_ok=True)

    def prepare(self, number: int) -> TokenTable:
        """Returns a window. Raises DataError if a file or an image has changed, and for rows that stop the run."""
        job = self._job
        table, report = select_training_rows(job.config, *self._reader.read(number), job.held_out)
        origin = f"window {number + 1:,} of {len(job.dataset.windows):,} {self._reader.origin}"
        job.send(Message(info=format_labeled([("tokens", origin)])))  # the driver prints it
        if job.first_report:
            self._warn(number, report)
            self._save_report(number, report)
            if job.first_report.add(report).tools_digest != job.first_report.tools_digest:
                (job.run_dir.path / OTHER_TOOLS_FILE).touch()
        if job.config.data.on_bad_row == "error":
            report.check_malformed("error", _SKIP_ROW)
        if job.first_report:
            reports = (report for earlier, report in self._reports.items() if earlier <= number)
            self._check_total(reduce(DataReport.add, reports, job.first_report), number)
        self._check_unchanged(number, table.compute_digest())
        return table

    def _warn(self, number: int, report: DataReport) -> None:
        """Warns about a window's problems, without repeating earlier warnings."""
        omitted = {part: count for part, count in report.omitted.items() if part not in self._reported_parts}
        self._reported_parts.update(omitted)
        replace(report, omitted=omitted).warn_about_omitted(f"data.train, window {number + 1}")
        is_known = any(DropReason.INTERNAL_ERROR in earlier.rejected_by_reason for earlier in self._reports.values())
        if not is_known and self._job.config.data.on_bad_row != "error":
            report.warn_about_internal_error()
        malformed = [row for row in report.rejected if row.reason == DropReason.MALFORMED]
        if malformed and self._job.config.data.on_bad_row == "auto" and number not in self._reports:
            logger.warning(
                "data.train, window %d: skipping %s, which the run's %s will list. The first is %s: %s",
                number + 1,
                format_count(len(malformed), "malformed row"),
                REJECTED_FILE,
                malformed[0].where,
                malformed[0].problem,
            )

    def _save_report(self, number: int, report: DataReport) -> None:
        folder = self._job.run_dir.windows
        rejected = folder / f"{number:06d}-{REJECTED_FILE}"
        rejected.unlink(missing_ok=True)
        report.write_rejected(rejected)
        write_atomically(folder / f"{number:06d}.json", json.dumps(report.summarize()))
        self._reports[number] = DataReport.from_summary(report.summarize())  # without the rejected rows

    def _check_unchanged(self, number: int, digest: str) -> None:
        """Raises DataError if a window's tokens have changed since the run first used or counted it.

        The text is known to be the same, but an image may have changed.
        """
        file = self._job.run_dir.windows / f"{number:06d}.sha256"
        earlier = [*self._job.digests[number : number + 1], *([file.read_text()] if file.is_file() else [])]
        if any(other != digest for other in earlier):
            problem = "produced different tokens this time, possibly because an image has changed or cannot be read."
            records = f"{file} and {self._job.run_dir.path / COUNTS_FILE}" if self._job.digests else file
            remedy = f"Restore the files. To accept them, delete {records}; the run may then repeat or skip rows."
            raise DataError(f"data.train, window {number + 1}", problem, remedy)
        if not file.is_file():
            write_atomically(file, digest)

    def _check_total(self, total: DataReport, number: int) -> None:
        """Checks the combined counts of all windows up to `number`.

        Warns once if a dataset drops many tokens.

        Raises:
            DataError: A dataset has too many rejected rows.
        """
        job = self._job
        remedy = f"See {job.run_dir.path / REJECTED_FILE}. To skip these rows, raise max_bad_ratio."
        is_partial = number + 1 < len(job.dataset.windows)
        tolerance = SAMPLING_TOLERANCE if is_partial and job.config.data.shuffle else 0
        total.check_bad_ratio(
            "data.train", job.config.data.max_bad_ratio, is_partial=is_partial, remedy=remedy, tolerance=tolerance
        )
        for source in total.sources:
            if source.drops_many_tokens and source.path not in self._reported_drops:
                self._reported_drops.add(source.path)
                source.warn_about_dropped_tokens(f"data.train, up to window {number + 1}")


class Feeder:
    """An actor that prepares one window at a time while staying responsive to all workers.

    Each call passes the job, because Ray may have lost large constructor arguments by the time it restarts an actor.
    """

    def __init__(self) -> None:
        quiet_ray()
        self._checker: WindowChecker | None = None
        self._thread = ThreadPoolExecutor(1, "raylm-feeder")
        self._lock = threading.Lock()
        self._windows: dict[int, Future[ObjectRef[TokenTable]]] = {}

    def get(self, job: "list[ObjectRef[FeederJob]]", number: int) -> "list[ObjectRef[TokenTable]]":
        """Returns a window's object ref, wrapped in a list so that Ray doesn't resolve it.

        Raises:
            DataError: A file or image has changed, or the window has bad rows that stop the run.
        """
        with self._lock:
            future = self._windows.pop(number, None) or self._thread.submit(self._publish, job[0], number)
            self._windows[number] = future
            if len(self._windows) > _NUM_KEPT:
                del self._windows[next(iter(self._windows))]
        if future.exception():  # the next request tries again
            with self._lock:
                if self._windows.get(number) is future:
                    del self._windows[number]
        return [future.result()]

    def _publish(self, job_reference: "ObjectRef[FeederJob]", number: int) -> "ObjectRef[TokenTable]":
        import ray

        if self._checker is None:
            job = ray.get(job_reference)
            log_actor_to_events(job.send, "feeder")
            self._checker = WindowChecker(job)
        return ray.put(self._checker.prepare(number))


@contextmanager
def run_feeder(job: WorkerJob, data: PreparedData, send: Send) -> Iterator[FetchWindow]:
    """Runs a feeder on this node until the block ends, and yields the function with which workers fetch windows.

    It prepares its first window while the workers load the model. Ray restarts it if its process is lost.
    """
    import ray

    require_ray()
    references = [ray.put(FeederJob.from_data(job.config, job.run_dir, data, send))]
    node = ray.get_runtime_context().get_node_id()
    feeder = start_actor(node, Feeder, max_concurrency=_MAX_CALLS, max_restarts=-1, max_task_retries=_MAX_RETRIES)
    try:
        feeder.get.remote(references, job.read_window_start().window or 1)  # the workers have the first window
        yield partial(_fetch_window, feeder, references)
    finally:
        ray.kill(feeder)


def _fetch_window(feeder: "ActorHandle", job: "list[ObjectRef[FeederJob]]", number: int) -> TokenTable:
    """Returns a window from the feeder. Raises DataError, or a Ray error if the feeder is lost repeatedly."""
    import ray

    def fetch() -> TokenTable:
        (references,) = get_results([feeder.get.remote(job, number)])
        window: TokenTable = ray.get(references[0])
        return window

    for _ in range(_MAX_RETRIES):
        with suppress(ray.exceptions.ObjectLostError):  # the feeder was lost after its response
            return fetch()
    return fetch()


def collect_reports(run: RunDir, first_report: DataReport) -> DataReport:
    """Returns the counts for all windows read by any attempt. Call it once per attempt, because it appends the feeder's
    rejected rows to the driver's.

    Args:
        first_report: The first window's counts.
    """
    for path in sorted(run.windows.glob(f"*-{REJECTED_FILE}")):
        with path.open("rb") as rows, (run.path / REJECTED_FILE).open("ab") as all_rows:
            shutil.copyfileobj(rows, all_rows)
    return reduce(DataReport.add, _read_reports(run.windows).values(), first_report)


def _read_reports(folder: Path) -> dict[int, DataReport]:
    """Returns the stored reports by window number."""
    paths = sorted(folder.glob("[0-9]*.json"))
    return {int(path.stem): DataReport.from_summary(DATA_SUMMARY.read(path)) for path in paths}
