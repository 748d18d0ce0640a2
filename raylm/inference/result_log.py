"""Saves results as they arrive, so that an interrupted run can resume.

They are in a folder `.NAME.raylm` next to the output. It contains `run.json` (settings, model, input) and
`batches.jsonl`, to which each batch of results is appended as one line. When all rows are finished, they are written to
the output in input order, which briefly takes twice the disk space.

Objects can't be appended to, so for an output in object storage, the batches and the lock are in this machine's cache.
"""

import json
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any, TypedDict

from raylm.data.cache import compute_key
from raylm.errors import DataError, RunDirError
from raylm.inference.fingerprint import RULES_VERSION, describe_fingerprint_changes
from raylm.inference.output import check_output, locate_output, upload_output, write_output
from raylm.storage.files import get_user_cache, write_atomically
from raylm.storage.locks import lock_file
from raylm.storage.remote_path import read_file_size
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

Line = dict[str, Any]
"""The JSON object in one line of an input or output file."""


class ResultBatch(TypedDict):
    """The results for the rows [start, stop) of an input file, as one line of the log."""

    file: int
    start: int
    stop: int
    num_rows: int
    """The file's number of rows, or -1 if it isn't known yet."""
    rows: Sequence[Line]
    failed: Mapping[str, int]
    """Kind of error -> number of rows."""
    completions: int
    prompt_tokens: int
    tokens: int
    seconds: float


@dataclass(slots=True)
class Totals:
    """Totals for the finished rows. `failed` counts the rows with each kind of error."""

    rows: int = 0
    completions: int = 0
    prompt_tokens: int = 0
    tokens: int = 0
    failed: dict[str, int] = field(default_factory=dict)


class ResultLog:
    """The results for one output file. Locks the output until the context ends.

    Raises:
        RunDirError: The output belongs to another run, process or program.
        DataError: It cannot be written.
    """

    def __init__(self, output: str, fingerprint: dict[str, Any], *, overwrite: bool = False) -> None:
        """Opens the log, and reads the results of earlier attempts.

        Args:
            fingerprint: The fingerprint of the run, as `fingerprint_inference` returns it.
            overwrite: Whether to replace an existing output. A finished output is also replaced if the version of a
                model or file is unknown.
        """
        check_output(output)
        self._path = locate_output(output)
        self._fingerprint = {**fingerprint, "rules": RULES_VERSION}
        state_dir = self._path.parent / f".{self._path.name}.raylm"
        self._state_file = state_dir / "run.json"
        if isinstance(state_dir, Path):
            self.work_dir = state_dir
            self._log_file = state_dir / "batches.jsonl"
        else:
            self.work_dir = get_user_cache("outputs") / compute_key(output)
            # Another machine can replace run.json, so the log's name says which run it belongs to.
            self._log_file = self.work_dir / f"batches-{compute_key(self._fingerprint)}.jsonl"
        self.totals = Totals()
        self.is_finished = False
        self._log: IO[bytes] | None = None
        self._batch_index: dict[int, dict[int, tuple[int, int]]] = defaultdict(dict)  # file -> first row -> end, offset
        self._num_rows: dict[int, int] = {}  # of files that were read to their end
        if (self._path.is_file() or self._path.is_dir()) and not state_dir.is_dir() and not overwrite:
            problem = "exists, and raylm did not write it."
            raise RunDirError(str(self._path), problem, "Set overwrite=true to replace it, or choose another output.")
        self._lock = lock_file(self.work_dir / "lock")
        try:
            self._open(overwrite)
        except BaseException:
            self._lock.close()
            raise

    def __enter__(self) -> "ResultLog":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Releases the output's lock."""
        if self._log:
            with suppress(OSError):  # a full disk was reported when the batch was added
                self._log.close()
        self._lock.close()

    def list_finished_ranges(self, file: int) -> list[tuple[int, int]]:
        """Returns the finished rows of an input file as sorted ranges [start, stop)."""
        ranges: list[tuple[int, int]] = []
        for start, (stop, _) in sorted(self._batch_index[file].items()):
            if ranges and ranges[-1][1] == start:
                start = ranges.pop()[0]
            ranges.append((start, stop))
        return ranges

    def list_unfinished_files(self, files: Iterable[int]) -> list[int]:
        """Returns the input files that may still have unfinished rows."""
        finished_rows = {
            file: sum(stop - start for start, (stop, _) in self._batch_index[file].items()) for file in files
        }
        return [file for file, rows in finished_rows.items() if rows != self._num_rows.get(file)]

    def add(self, batch: ResultBatch) -> None:
        """Stores a batch, so that it survives if the run is killed.

        Skips a batch that Ray repeats.

        Raises:
            DataError: The disk is full.
        """
        if batch["start"] in self._batch_index[batch["file"]]:
            return
        assert self._log is not None
        offset = self._log.seek(0, os.SEEK_END)
        try:
            self._log.write(f"{json.dumps(batch)}\n".encode())
            self._log.flush()
        except OSError as error:
            raise DataError(
                str(self.work_dir),
                f"cannot be written: {error.strerror}.",
                "Free up disk space, and run the same command again to resume.",
            ) from None
        self._index_batch(batch, offset)

    def list_missing_batches(self, num_rows: int, batch_rows: int) -> list[int]:
        """Returns the first row of each batch that has no results yet, for an output with a single input."""
        done = [range(*part) for part in self.list_finished_ranges(0)]
        return [start for start in range(0, num_rows, batch_rows) if not any(start in part for part in done)]

    def add_lines(self, start: int, lines: Sequence[Line], num_rows: int) -> None:
        """Stores results of an output with a single input.

        Args:
            start: Row of the first one. A failed row has `error` and `error_kind`.
        """
        failed = Counter(line["error_kind"] for line in lines if "error" in line)
        batch = ResultBatch(
            file=0,
            start=start,
            stop=start + len(lines),
            num_rows=num_rows,
            rows=lines,
            failed=failed,
            completions=len(lines) - failed.total(),
            prompt_tokens=0,
            tokens=sum(line.get("tokens", 0) for line in lines),
            seconds=0.0,
        )
        self.add(batch)

    def finish(self, files: Iterable[int]) -> None:
        """Writes the output. Raises RunDirError if rows are missing."""
        if missing := self.list_unfinished_files(files):
            raise RunDirError(
                str(self.work_dir),
                f"rows from {format_count(len(missing), 'file')} are missing.",
                "Run the same command again.",
            )
        if isinstance(self._path, Path):
            write_output(self._path, self._iterate_rows())
        else:
            staged = self.work_dir / f"output-{self._path.name}"
            write_output(staged, self._iterate_rows())
            upload_output(staged, self._path)
        self._write_state({**asdict(self.totals), "num_bytes": self._get_output_size()})
        self._log_file.unlink()

    def _open(self, overwrite: bool) -> None:
        """Sets `is_finished`, or opens the log and reads the results of earlier attempts."""
        state = self._read_state(overwrite)
        log = self._log_file
        num_bytes = self._get_output_size()
        result = state.get("result")
        if result and num_bytes not in (0, result.pop("num_bytes")) and not overwrite:
            raise RunDirError(
                str(self._path), "was changed after it was written.", "Set overwrite=true, or choose another output."
            )
        has_results = state and (num_bytes or (not result and log.is_file() and log.stat().st_size))
        # Completions of prompts from the command line are always replaced.
        if overwrite or not has_results or list(state["run"]["input"]) == ["prompts"]:
            log.unlink(missing_ok=True)
        elif changed := describe_fingerprint_changes(state["run"], self._fingerprint):
            raise RunDirError(
                str(self._path),
                f"has results from a different run: {'; '.join(changed[:5])}.",
                "Set overwrite=true to replace them, or choose another output.",
            )
        elif result and (unknown := self._fingerprint.get("unknown") or state["run"].get("unknown")):
            logger.info("recomputing %s because %s may have changed", self._path, unknown[0])
            log.unlink(missing_ok=True)
        elif result:
            self.totals = Totals(**result)
            self.is_finished = True
            return
        else:
            self._fingerprint = state["run"]  # it may know other versions, and describes the results that are stored
        self._write_state(None)
        self._log = log.open("ab+")
        self._log.truncate(self._read_batches())

    def _read_state(self, overwrite: bool) -> dict[str, Any]:
        path = self._state_file
        try:
            return dict(json.loads(path.read_text())) if path.is_file() else {}
        except ValueError:
            if overwrite:
                return {}
            raise RunDirError(str(path), "is damaged.", "Start again with overwrite=true.") from None

    def _write_state(self, result: dict[str, Any] | None) -> None:
        state = json.dumps({"run": self._fingerprint, "result": result}, indent=1)
        if isinstance(self._state_file, Path):
            write_atomically(self._state_file, state)
        else:
            self._state_file.write_bytes(state.encode())

    def _read_batches(self) -> int:
        """Reads the batches of earlier attempts. Returns the size of the complete lines."""
        assert self._log is not None
        self._log.seek(0)
        offset = 0
        for line in self._log:
            if not line.endswith(b"\n"):
                break  # the process was killed while it wrote this line
            try:
                self._index_batch(json.loads(line), offset)
            except ValueError:
                logger.warning(
                    "%s: the line at byte %d is damaged. Its rows will be recomputed.", self._log.name, offset
                )
            offset += len(line)
        return offset

    def _index_batch(self, batch: ResultBatch, offset: int) -> None:
        if batch["num_rows"] >= 0:
            self._num_rows[batch["file"]] = batch["num_rows"]
        if batch["stop"] == batch["start"]:
            return
        self._batch_index[batch["file"]][batch["start"]] = batch["stop"], offset
        self.totals.rows += batch["stop"] - batch["start"]
        self.totals.completions += batch["completions"]
        self.totals.prompt_tokens += batch["prompt_tokens"]
        self.totals.tokens += batch["tokens"]
        for kind, rows in batch["failed"].items():
            self.totals.failed[kind] = self.totals.failed.get(kind, 0) + rows

    def _iterate_rows(self) -> Iterator[Line]:
        """Yields all results in the order of the input."""
        assert self._log is not None
        for file in sorted(self._batch_index):
            for _, (_, offset) in sorted(self._batch_index[file].items()):
                self._log.seek(offset)
                yield from json.loads(self._log.readline())["rows"]

    def _get_output_size(self) -> int:
        """Returns the size of the output, 0 if it does not exist."""
        return read_file_size(self._path) if self._path.is_file() else 0
