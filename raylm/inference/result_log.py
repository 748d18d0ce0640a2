"""Saves results as they arrive, so that an interrupted run can resume.

They are in a folder `.NAME.raylm` next to the output. Its `run.json` describes the finished output and the unfinished
run, and each batch of results is appended to the run's log as one line. When all rows are finished, they are written
to the output in input order, which briefly takes twice the disk space.

Objects can't be appended to, so for an output in object storage, the batches and the lock are in this machine's cache.
"""

import itertools
import json
import logging
import os
import shutil
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import IO, Any

from raylm.data.row_json import dump_json
from raylm.errors import DataError, RunDirError
from raylm.inference.answers import AnswerReader, Line, ResultBatch, StoredRow, load_line
from raylm.inference.fingerprint import RULES_VERSION, describe_fingerprint_changes
from raylm.inference.output import (
    check_output,
    locate_lines,
    locate_output,
    locate_state,
    read_output_rows,
    write_output,
    write_table,
)
from raylm.inference.result_state import BATCH, STATE, Totals
from raylm.inference.tables import TableSource
from raylm.runs.outputs import upload_file
from raylm.storage.files import get_user_cache
from raylm.storage.locks import lock_file
from raylm.storage.paths import AnyPath, read_file_size, write_file
from raylm.storage.urls import is_server_url
from raylm.utils.formatting import format_count
from raylm.utils.keys import compute_key

logger = logging.getLogger(__name__)

_OVERWRITE = "Set overwrite=true to replace it, or choose another output."


class ResultLog:
    """The results for one output file. Locks the output until the context ends.

    Raises:
        RunDirError: The output belongs to another run, process or program.
        DataError: It cannot be written.
    """

    def __init__(
        self,
        output: str,
        fingerprint: dict[str, Any],
        *,
        overwrite: bool = False,
        resume: bool = False,
        reuse: AnswerReader | None = None,
    ) -> None:
        """Opens the log, and reads the results of earlier attempts.

        Args:
            fingerprint: The fingerprint of the run, as `fingerprint_inference` returns it.
            overwrite: Whether to replace a finished output, or a different local run's unfinished results.
            resume: Whether to reuse results although the model or input may have changed unseen, as a server's can.
            reuse: Lets the run continue from results that differ only in length limits.
        """
        check_output(output)
        self._path = locate_output(output)
        self._fingerprint = {**fingerprint, "rules": RULES_VERSION}
        self._overwrite = overwrite
        self._resume = resume
        self._reuse = reuse
        state_dir = locate_state(self._path)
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
            raise RunDirError(str(self._path), "exists, and raylm did not write it.", _OVERWRITE)
        self._lock = lock_file(self.work_dir / "lock")
        try:
            self._open()
        except BaseException:
            self._lock.close()
            raise

    def __enter__(self) -> "ResultLog":
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type and self.totals.rows and _is_served(self._fingerprint) and not _is_typed(self._fingerprint):
            logger.warning("The server's answers so far are saved. To continue with them, set resume=true.")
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

    def add(self, batch: ResultBatch) -> bool:
        """Stores a batch, so that it survives if the run is killed. Returns False for a batch that Ray has repeated.

        Raises:
            DataError: The disk is full.
        """
        if batch["start"] in self._batch_index[batch["file"]]:
            return False
        assert self._log is not None
        offset = self._log.seek(0, os.SEEK_END)
        try:
            self._log.write(f"{dump_json(batch, ensure_ascii=True)}\n".encode())
            self._log.flush()
        except OSError as error:
            raise DataError(
                str(self.work_dir),
                f"cannot be written: {error.strerror}.",
                "Free up disk space, and try again.",
            ) from None
        self._index_batch(batch, offset)
        return True

    def finish(self, files: Iterable[int], source: TableSource | None = None) -> None:
        """Writes the output, which needs its `source` if it's a table. Raises RunDirError if rows are missing."""
        if missing := self.list_unfinished_files(files):
            raise RunDirError(
                str(self.work_dir),
                f"rows from {format_count(len(missing), 'file')} are missing.",
                "Try again.",
            )
        lines = locate_lines(self._path)
        if lines != self._path:
            assert source is not None
            with self._stage(self._path) as file:
                write_table(file, source.build_table(self._iterate_rows()))
        with self._stage(lines) as file:
            write_output(file, self._iterate_rows())
        result = {"totals": self.totals, "num_rows": sorted(self._num_rows.items())}
        self._write_state({"finished": {**result, "run": self._fingerprint, "num_bytes": self._get_output_size()}})
        self._log_file.unlink()

    @contextmanager
    def _stage(self, target: AnyPath) -> Iterator[Path]:
        """Yields the local file to write, and uploads it if the target is in object storage."""
        if isinstance(target, Path):
            yield target
            return
        staged = self.work_dir / f"output-{target.name}"
        yield staged
        upload_file(staged, target)
        staged.unlink()

    def _locate_log(self, fingerprint: dict[str, Any] | None) -> Path:
        # A kill or another machine can leave run.json out of step, so the log's name says which run it belongs to.
        return self.work_dir / f"batches-{compute_key(fingerprint)}.jsonl"

    def _open(self) -> None:
        """Sets `is_finished`, or opens the log and reads the results of earlier attempts."""
        state, log = self._read_state()
        if log != self._log_file:
            self._log_file.unlink(missing_ok=True)
        if log.is_file() and log.stat().st_size:
            self._continue_log(state["unfinished"], log)
        elif self._get_output_size() and not self._overwrite:
            self._continue_output(state.get("finished"))
        if self.is_finished:
            return
        self._write_state({**state, "unfinished": self._fingerprint})
        if log != self._log_file:
            log.unlink(missing_ok=True)
        for batch, offset in _recover_batches(self._log_file):
            self._index_batch(batch, offset)
        self._log = self._log_file.open("ab+")

    def _continue_log(self, previous: dict[str, Any], log: Path) -> None:
        """Leaves the rows of an unfinished run that still apply in this run's log."""
        changed = describe_fingerprint_changes(previous, self._fingerprint)
        can_continue = not changed or self._can_reuse(previous, _read_logged_rows(log))
        if _is_served(previous) and not (can_continue and self._resume):
            problem = "has a server's answers from a run that didn't finish"
            if can_continue:
                remedy = "Set resume=true to continue with them, or delete this file if the server's model has changed."
                raise RunDirError(str(log), f"{problem}.", remedy)
            remedy = "Undo the change and set resume=true to continue with them, or delete this file to start over."
            raise RunDirError(str(log), f"{problem}, and {changed[0]}.", remedy)
        if not changed:
            if previous.get("rules") != RULES_VERSION:
                logger.warning("%s: its first rows came from an earlier raylm, whose results may differ.", self._path)
            self._fingerprint = previous  # it may know other versions, and describes the results that are stored
            self._log_file = self._locate_log(previous)
            if self._log_file != log:  # the fingerprint was upgraded
                shutil.copyfile(log, self._log_file)
        elif can_continue:
            self._keep_rows(_read_logged_rows(log), changed[0])
        else:
            self._check_replaceable(previous, changed)

    def _continue_output(self, finished: dict[str, Any] | None) -> None:
        """Sets `is_finished`, or copies the output's rows that still apply to the log."""
        if not finished or finished["num_bytes"] != self._get_output_size():
            raise RunDirError(str(self._path), "was changed after it was written.", _OVERWRITE)
        previous = finished["run"]
        changed = describe_fingerprint_changes(previous, self._fingerprint)
        unknown = self._fingerprint.get("unknown") or previous.get("unknown")
        if changed and not self._can_reuse(previous, self._read_finished_rows(finished)):
            self._check_replaceable(previous, changed)
        elif _is_served(previous) and not self._resume:
            remedy = "Set overwrite=true to ask it again, or resume=true to keep them and redo only cut-off rows."
            raise RunDirError(str(self._path), "already has this server's answers.", remedy)
        elif unknown and not self._resume:
            self._check_replaceable(previous, changed)
            logger.info("recomputing %s because %s may have changed", self._path, unknown[0])
        elif changed:
            self._keep_rows(self._read_finished_rows(finished), changed[0])
        else:
            self.totals = finished["totals"]
            self.is_finished = True

    def _check_replaceable(self, previous: dict[str, Any], changed: Sequence[str]) -> None:
        if changed and not self._overwrite and not _is_typed(previous):
            problem = f"has results from a different run: {'; '.join(changed[:5])}."
            raise RunDirError(str(self._path), problem, _OVERWRITE)

    def _can_reuse(self, previous: dict[str, Any], rows: Iterable[StoredRow]) -> bool:
        """Returns whether only length limits have changed. They may drop as long as that shortens no stored answer,
        which is the way back from a limit that was too high for the engine."""
        if self._reuse is None:
            return False
        before = previous["settings"]
        limits = {key: self._fingerprint["settings"][key] for key in ("max_tokens", "max_model_len")}
        if describe_fingerprint_changes({**previous, "settings": before | limits}, self._fingerprint):
            return False
        has_dropped = any(limit and before[key] and limit < before[key] for key, limit in limits.items())
        return not has_dropped or all(map(self._reuse.fits, rows))

    def _keep_rows(self, rows: Iterable[StoredRow], change: str) -> None:
        assert self._reuse is not None
        logger.info("%s: %s, so only missing and cut-off rows are generated", self._path, change)
        write_output(self._log_file, (dict(batch) for batch in map(self._reuse.keep, rows) if batch))

    def _read_finished_rows(self, finished: dict[str, Any]) -> Iterator[StoredRow]:
        lines = read_output_rows(self._path)
        for file, num_rows in finished["num_rows"]:
            for position, line in enumerate(itertools.islice(lines, num_rows)):
                yield StoredRow(file, position, num_rows, line)

    def _read_state(self) -> tuple[dict[str, Any], Path]:
        """Returns the content of run.json, and the log of its unfinished run."""
        path = self._state_file
        try:
            stored = dict(json.loads(path.read_text())) if path.is_file() else {}
            log = self._locate_log(stored.get("unfinished"))
            return dict(STATE.parse(stored)), log
        except ValueError:
            if self._overwrite:
                return {}, self._locate_log(None)
            raise RunDirError(str(path), "is damaged.", "Start again with overwrite=true.") from None

    def _write_state(self, state: dict[str, Any]) -> None:
        write_file(self._state_file, json.dumps(state, indent=1, default=asdict).encode())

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
                yield from BATCH.parse(load_line(self._log.readline()))["rows"]

    def _get_output_size(self) -> int:
        """Returns the size of the output, 0 if it does not exist."""
        return read_file_size(self._path) if self._path.is_file() else 0


def _is_served(fingerprint: dict[str, Any]) -> bool:
    return is_server_url(fingerprint["settings"].get("model", ""))


def _is_typed(fingerprint: dict[str, Any]) -> bool:
    """Returns whether a run only replies to typed prompts. Other prompts replace its output without `overwrite`."""
    return list(fingerprint["input"]) == ["prompts"]


def _read_logged_rows(log: Path) -> Iterator[StoredRow]:
    for batch, _ in _recover_batches(log):
        for position, line in enumerate(batch["rows"], batch["start"]):
            yield StoredRow(batch["file"], position, batch["num_rows"], line)


def _recover_batches(path: Path) -> Iterator[tuple[ResultBatch, int]]:
    """Yields a log's batches with their offsets, and removes a last line that a killed process left incomplete."""
    with path.open("ab+") as log:
        offset = log.seek(0)
        for line in log:
            if not line.endswith(b"\n"):
                break
            try:
                yield BATCH.parse(load_line(line)), offset
            except ValueError:
                logger.warning("%s: the line at byte %d is damaged. Its rows will be recomputed.", path, offset)
            offset += len(line)
        log.truncate(offset)
