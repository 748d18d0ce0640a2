"""Saves results as they arrive, so that an interrupted run can resume.

They are in a folder `.NAME.raylm` next to the output. It contains `run.json` (settings, model, input) and
`batches.jsonl`, to which each batch of results is appended as one line. When all rows are finished, they are written to
the output in input order, which briefly takes twice the disk space.

Objects can't be appended to, so for an output in object storage, the batches and the lock are in this machine's cache.
"""

import itertools
import json
import logging
import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import IO, Any, Protocol, TypedDict

from raylm.data.cache import compute_key
from raylm.errors import DataError, RunDirError
from raylm.inference.fingerprint import RULES_VERSION, describe_fingerprint_changes
from raylm.inference.output import check_output, locate_output, read_output_rows, upload_output, write_output
from raylm.storage.files import get_user_cache, write_atomically
from raylm.storage.locks import lock_file
from raylm.storage.remote_path import read_file_size, to_location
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
    cut_off: Mapping[str, int]
    """Setting -> number of rows with an answer that it cut off."""
    completions: int
    prompt_tokens: int
    tokens: int
    seconds: float


@dataclass(slots=True)
class Totals:
    """Totals for the finished rows. See `ResultBatch` for `failed` and `cut_off`."""

    rows: int = 0
    completions: int = 0
    prompt_tokens: int = 0
    tokens: int = 0
    failed: dict[str, int] = field(default_factory=dict)
    cut_off: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StoredRow:
    """An earlier attempt's result for one row of an input file. `num_rows` is the same as in `ResultBatch`."""

    file: int
    position: int
    num_rows: int
    line: Line


class RowReuse(Protocol):
    """Decides what happens to stored rows when a length limit changes."""

    def fits(self, row: StoredRow) -> bool:
        """Returns whether a row ended within the new limit."""

    def keep(self, row: StoredRow) -> ResultBatch | None:
        """Returns a row as a batch, or None if it must be computed again."""


class ResultLog:
    """The results for one output file. Locks the output until the context ends.

    Raises:
        RunDirError: The output belongs to another run, process or program.
        DataError: It cannot be written.
    """

    def __init__(
        self, output: str, fingerprint: dict[str, Any], *, overwrite: bool = False, reuse: RowReuse | None = None
    ) -> None:
        """Opens the log, and reads the results of earlier attempts.

        Args:
            fingerprint: The fingerprint of the run, as `fingerprint_inference` returns it.
            overwrite: Whether to replace finished results, or another run's. The same unfinished run always resumes.
                A finished output is also replaced if the version of a model or file is unknown.
            reuse: Lets the run continue from results that differ only in length limits, even with `overwrite`.
        """
        check_output(output)
        self._path = locate_output(output)
        self._fingerprint = {**fingerprint, "rules": RULES_VERSION}
        state_dir = self._path.parent / f".{self._path.name}.raylm"
        self._state_file = state_dir / "run.json"
        if isinstance(state_dir, Path):
            self.work_dir = state_dir
        else:
            self.work_dir = get_user_cache("outputs") / compute_key(output)
        self._log_file = self._locate_log(self._fingerprint)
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
            self._open(overwrite, reuse)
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
        num_rows = sorted(self._num_rows.items())
        self._write_state({"totals": asdict(self.totals), "num_rows": num_rows, "num_bytes": self._get_output_size()})
        self._log_file.unlink()

    def _locate_log(self, fingerprint: dict[str, Any]) -> Path:
        if isinstance(self._path, Path):
            return self.work_dir / "batches.jsonl"
        # Another machine can replace run.json, so the log's name says which run it belongs to.
        return self.work_dir / f"batches-{compute_key(fingerprint)}.jsonl"

    def _open(self, overwrite: bool, reuse: RowReuse | None) -> None:
        """Sets `is_finished`, or opens the log and reads the results of earlier attempts."""
        state = self._read_state(overwrite)
        log = self._log_file
        num_bytes = self._get_output_size()
        result = state.get("result")
        was_edited = result and num_bytes not in (0, result["num_bytes"])
        if was_edited and not overwrite:
            raise RunDirError(
                str(self._path), "was changed after it was written.", "Set overwrite=true, or choose another output."
            )
        previous = state.get("run", self._fingerprint)
        previous_log = self._locate_log(previous)
        has_results = state and (num_bytes or (not result and previous_log.is_file() and previous_log.stat().st_size))
        changed = describe_fingerprint_changes(previous, self._fingerprint)
        unknown = result and (self._fingerprint.get("unknown") or previous.get("unknown"))
        if was_edited or not has_results:
            log.unlink(missing_ok=True)
        elif not result and not changed:
            self._fingerprint = previous  # it may know other versions, and describes the results that are stored
        elif changed and not unknown and reuse and self._can_reuse(state, reuse):
            logger.info("%s: %s, so only missing and cut-off rows are generated", self._path, changed[0])
            # The log is replaced atomically and before the state, and the output stays, so a kill loses nothing.
            write_output(log, (dict(batch) for row in self._read_stored_rows(state) if (batch := reuse.keep(row))))
        elif overwrite or list(previous["input"]) == ["prompts"]:  # replies to typed prompts need no overwrite
            log.unlink(missing_ok=True)
        elif changed:
            raise RunDirError(
                str(self._path),
                f"has results from a different run: {'; '.join(changed[:5])}.",
                "Set overwrite=true to replace them, or choose another output.",
            )
        elif unknown:
            logger.info("recomputing %s because %s may have changed", self._path, unknown[0])
            log.unlink(missing_ok=True)
        else:
            self.totals = Totals(**state["result"]["totals"])
            self.is_finished = True
            return
        self._write_state(None)
        if changed and previous_log != log:
            previous_log.unlink(missing_ok=True)
        for batch, offset in _recover_batches(log):
            self._index_batch(batch, offset)
        self._log = log.open("ab+")

    def _can_reuse(self, state: dict[str, Any], reuse: RowReuse) -> bool:
        """Returns whether only length limits have changed. They may drop as long as that shortens no stored answer,
        which is the way back from a limit that was too high for the engine."""
        before = state["run"]["settings"]
        limits = {key: self._fingerprint["settings"][key] for key in ("max_tokens", "max_model_len")}
        if describe_fingerprint_changes({**state["run"], "settings": before | limits}, self._fingerprint):
            return False
        has_dropped = any(limit and before[key] and limit < before[key] for key, limit in limits.items())
        return not has_dropped or all(map(reuse.fits, self._read_stored_rows(state)))

    def _read_stored_rows(self, state: dict[str, Any]) -> Iterator[StoredRow]:
        """Yields the previous run's rows, from its output if it finished, and otherwise from its log."""
        if state["result"]:
            lines = read_output_rows(to_location(self._path))
            for file, num_rows in state["result"]["num_rows"]:
                for position, line in enumerate(itertools.islice(lines, num_rows)):
                    yield StoredRow(file, position, num_rows, line)
        else:
            for batch, _ in _recover_batches(self._locate_log(state["run"])):
                for position, line in enumerate(batch["rows"], batch["start"]):
                    yield StoredRow(batch["file"], position, batch["num_rows"], line)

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
        for setting, rows in batch["cut_off"].items():
            self.totals.cut_off[setting] = self.totals.cut_off.get(setting, 0) + rows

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


def _recover_batches(path: Path) -> Iterator[tuple[ResultBatch, int]]:
    """Yields a log's batches with their offsets, and removes a last line that a killed process left incomplete."""
    with path.open("ab+") as log:
        offset = log.seek(0)
        for line in log:
            if not line.endswith(b"\n"):
                break
            try:
                yield json.loads(line), offset
            except ValueError:
                logger.warning("%s: the line at byte %d is damaged. Its rows will be recomputed.", path, offset)
            offset += len(line)
        log.truncate(offset)
