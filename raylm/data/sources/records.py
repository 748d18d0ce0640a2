"""The files in which servers record chats and feedback: their lines, and how they are appended, found and deleted.

Each replica appends to its own file of the day. It opens and locks the file for each line, which costs microseconds on
a local disk. So a file can be deleted, renamed or rewritten at any time, and other nodes see a line at once.
data/sources/feedback.py converts the lines to rows.
"""

import fcntl
import logging
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO, Literal

import msgspec

from raylm.errors import DataError
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import join_names
from raylm.utils.locks import lock_file

logger = logging.getLogger(__name__)

RECORD_SUFFIX = ".traffic.jsonl"
"""Suffix of the names of recorded files."""
FEEDBACK_START = b'{"feedback"'
"""First bytes of a line with feedback."""
_BLOCK_BYTES = 2**20


class RecordedCompletion(msgspec.Struct, frozen=True, omit_defaults=True):
    """One completion of a request, as the client received it.

    index: of the choice in the response.
    content: its text.
    tool_calls: in OpenAI's format.
    is_cut: whether it was truncated before the model ended it.
    completion_ids: the generated tokens.
    generated: their text, if it differs from the content.
    """

    index: int
    content: str
    reasoning: str = ""
    tool_calls: tuple[dict[str, Any], ...] = ()
    is_cut: bool = False
    completion_ids: tuple[int, ...] = ()
    generated: str = ""


class ChatRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A chat request with its completions.

    id: of the response.
    key: name of the API key.
    time: see `format_timestamp`.
    problem: reason why the messages cannot be trained.
    num_dropped, dropped: number of further completions that were not stored, and the reason.
    """

    id: str
    key: str
    model: str
    time: str
    request: dict[str, Any]
    completions: tuple[RecordedCompletion, ...]
    prompt_ids: tuple[int, ...] = ()
    problem: str = ""
    num_dropped: int = 0
    dropped: str = ""


class FeedbackRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """Feedback on a completion. feedback: id of the response. better: the correction."""

    feedback: str
    key: str
    index: int
    time: str
    rating: Literal[1, -1] | None = None
    better: str | None = None
    comment: str | None = None


@dataclass(frozen=True, slots=True)
class DeletedRecords(ReadableResult):
    """Numbers of the lines that `delete_records` has deleted.

    Example:
        print(raylm.delete_records("traffic", "alice").num_feedback)
    """

    num_requests: int
    num_feedback: int


def format_timestamp(moment: datetime) -> str:
    """Returns a time in UTC as text that sorts by time. A time without a zone is in UTC."""
    aware = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    return aware.astimezone(UTC).isoformat(timespec="milliseconds")


def list_record_files(folder: Path) -> list[Path]:
    """Returns the recorded files of a folder, by day."""
    return sorted(folder.glob(f"*{RECORD_SUFFIX}"))


def read_lines(folder: Path) -> Iterator[bytes]:
    """Yields the lines of all files, without a last line that a server has not finished."""
    for path in list_record_files(folder):
        with suppress(FileNotFoundError), path.open("rb") as file:  # old files can be deleted at any time
            yield from (line for line in file if line.endswith(b"\n"))


def parse_line(line: bytes) -> ChatRecord | FeedbackRecord | None:
    """Returns the record in a line, or None if the line is damaged."""
    try:
        if line.startswith(FEEDBACK_START):
            return msgspec.json.decode(line, type=FeedbackRecord)
        return msgspec.json.decode(line, type=ChatRecord)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def append_record(path: Path, record: ChatRecord | FeedbackRecord) -> None:
    """Appends a complete line, or nothing. Raises OSError, and ValueError if readers would refuse the line."""
    line = msgspec.json.encode(record) + b"\n"
    if parse_line(line) is None:
        raise ValueError("the record is not valid")
    with open_locked(path) as file:
        size = file.seek(0, os.SEEK_END)
        if os.write(file.fileno(), line) < len(line):
            file.truncate(size)
            raise OSError("the disk is full")


@contextmanager
def open_locked(path: Path) -> Iterator[BinaryIO]:
    """Yields the file that has this name now, locked, for reading and appending. Creates it and its folder, only for
    this user. Raises OSError."""
    while True:
        if not path.parent.is_dir():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(path, "a+b", buffering=0, opener=_open_private) as file:
            with suppress(OSError):  # some shared file systems have no locks; `delete_records` fails there
                fcntl.flock(file, fcntl.LOCK_EX)
            if _has_name(file, path):  # else it was replaced while this process waited
                yield file
                return


def find_record(path: Path, response_id: str) -> ChatRecord | None:
    """Returns the record of a response if it is in this file. Searches from the end, because most feedback is on recent
    responses. Raises OSError."""
    line_start = b'\n{"id":' + msgspec.json.encode(response_id)
    with suppress(FileNotFoundError), path.open("rb") as file:
        for offset in reversed(range(0, file.seek(0, os.SEEK_END), _BLOCK_BYTES)):
            file.seek(max(offset - 1, 0))
            block = file.read(_BLOCK_BYTES + len(line_start))
            if offset == 0:  # the first line has no line feed before it
                block = b"\n" + block
            position = block.find(line_start)
            if position >= 0:
                file.seek(offset + position)
                record = parse_line(file.readline())
                return record if isinstance(record, ChatRecord) else None
    return None


def delete_records(folder: Path, key: str) -> DeletedRecords:
    """Deletes the chats and the feedback of an API key from all files. Servers can continue to write.

    Raises DataError if the folder has no records of the key, or if a file cannot be rewritten.
    """
    if not list_record_files(folder):
        raise DataError(str(folder), "contains no recorded chats.", "Use the folder of `raylm serve record=…`.")
    deleted_is_feedback: list[bool] = []
    other_keys: set[str] = set()

    def is_kept(line: bytes) -> bool:
        record = parse_line(line)
        if record is not None and record.key != key:
            other_keys.add(record.key)
            return True
        if record is None and b'"key":' + msgspec.json.encode(key) not in line:
            return True
        deleted_is_feedback.append(line.startswith(FEEDBACK_START))
        return False

    with lock_file(folder / ".deleting"):
        for path in list_record_files(folder):
            try:
                with suppress(FileNotFoundError):
                    _rewrite(path, is_kept)
            except OSError as error:
                remedy = "Some records of the key are left. Fix this, and run the command again."
                raise DataError(str(path), f"cannot be rewritten: {error.strerror}.", remedy) from None
    if renamed := sorted(path.name for path in folder.glob(f"*{RECORD_SUFFIX}?*")):
        logger.warning("%s: renamed or compressed files were not searched: %s", folder, join_names(renamed))
    if not deleted_is_feedback:
        names = join_names([repr(name) for name in sorted(other_keys)]) if other_keys else "none"
        raise DataError(str(folder), f"has no records of the key {key!r}.", f"Keys with records: {names}.")
    return DeletedRecords(num_requests=deleted_is_feedback.count(False), num_feedback=deleted_is_feedback.count(True))


def _rewrite(path: Path, is_kept: Callable[[bytes], bool]) -> None:
    """Replaces a file by one with only some of its lines. Its writer waits only while the last lines are copied."""
    partial = path.with_name(".rewritten")
    try:
        # On NFS, an exclusive lock needs a file that is open for writing.
        with path.open("r+b") as source, open(partial, "wb", opener=_open_private) as target:
            for line in source:
                if not line.endswith(b"\n"):
                    source.seek(-len(line), os.SEEK_CUR)
                    break
                if is_kept(line):
                    target.write(line)
            if target.tell() < source.tell():  # the copy will be kept, and writing it to the disk can take long
                target.flush()
                os.fsync(target.fileno())
            fcntl.flock(source, fcntl.LOCK_EX)
            target.writelines(line for line in source if is_kept(line))
            target.flush()
            status = os.fstat(source.fileno())
            if target.tell() < status.st_size and _has_name(source, path):
                os.fsync(target.fileno())
                os.chown(partial, status.st_uid, status.st_gid)  # the server must still be able to append
                os.chmod(partial, stat.S_IMODE(status.st_mode))
                os.utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))  # files are deleted by their age
                partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _has_name(file: BinaryIO, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
