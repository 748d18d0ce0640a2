"""Writes checkpoints to a folder or to object storage while training continues.

On each rank, a thread streams its ranges of the state (or a copy, if training goes on) to a shard, and then writes a
receipt. Rank 0 waits for all receipts and writes checkpoint.json, so a checkpoint counts only when it's complete. Each
group of workers has a token that keeps out the files of a lost group. On disk, the token names a hidden folder that is
renamed at the end. Object storage can't rename, so there it's part of the file names, and checkpoint.json is
copied into place, which fails once newer workers have deleted the unfinished checkpoint (runs/ownership.py).

Ray Train's checkpoint upload would replace only the receipts, and a worker that runs without Ray would still need them.
"""

import contextlib
import hashlib
import json
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.errors import CheckpointError, CheckpointWriteError, RaylmError, TakenOverError
from raylm.runs.checkpoints.layout import (
    META_FILE,
    CheckpointMeta,
    format_checkpoint_name,
    format_state_file_name,
    list_checkpoint_folders,
    prune_checkpoints,
    remove_checkpoint,
)
from raylm.runs.ownership import publish
from raylm.storage.files import flush_to_disk
from raylm.storage.paths import AnyPath, delete_path, write_chunks, write_file
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes
from raylm.utils.threads import map_in_threads

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from raylm.runs.checkpoints.state import TensorRange

_POLL_S = 0.05
MAX_FILE_BYTES = 50 * 10**9
"""A larger shard is split into several files, because an S3 upload can have only 10,000 parts."""


class CheckpointWriter:
    """Writes the ranges of one rank. If a write fails, the next call of any method raises the error."""

    def __init__(
        self,
        root: AnyPath,
        *,
        rank: int = 0,
        world_size: int = 1,
        token: str = "alone",
        asynchronous: bool = True,
        durable: bool = True,
        dtype: "torch.dtype | None" = None,
        keep_last: int | None = None,
        keep_best: bool = False,
        send_history: Callable[[], None] = lambda: None,
        store_history: Callable[[], None] = lambda: None,
        check_ownership: Callable[[], None] = lambda: None,
        on_complete: Callable[[int], None] = lambda step: None,
    ) -> None:
        """Deletes the incomplete checkpoints in `root`, on rank 0.

        Args:
            token: A new random string, the same on all ranks.
            asynchronous: Whether `save` returns before the checkpoint is written.
            durable: Whether checkpoints must survive this process, and have checksums.
            dtype: The type in which all tensors are written. By default, each keeps its own.
            keep_last: Number of checkpoints to keep, None for all.
            keep_best: Whether the best checkpoint is kept in addition.
            send_history: Called on each rank before its shard counts.
            store_history: Called on rank 0 after that, so a checkpoint is never ahead of the stored metrics.
            check_ownership: Called on rank 0 before each try to delete what may be a newer job's.
            on_complete: Called on rank 0 with the step of each complete checkpoint.
        """
        self._on_complete = on_complete
        self._send_history = send_history
        self._store_history = store_history
        self._check_ownership = check_ownership
        self._durable = durable
        self._dtype = dtype
        self._root = root
        self._rank = rank
        self._world_size = world_size
        self._token = token
        self._receipts = f"{token}-receipts"  # a folder, since S3 deletes a whole one with a few requests
        self._asynchronous = asynchronous
        self._keep_last = keep_last
        self._keep_best = keep_best
        self._thread: threading.Thread | None = None
        self._error: CheckpointError | None = None
        self.written_bytes = 0
        """Grows as long as a write makes progress."""
        if rank == 0:
            with check_before_writes(check_ownership):
                _delete_leftovers(root)

    def save(self, ranges: "Mapping[str, TensorRange]", meta: CheckpointMeta, *, copy: bool = True) -> None:
        """Waits for the previous write, then starts writing a checkpoint.

        Args:
            copy: False if the caller waits for the write before it changes the ranges.

        Raises:
            CheckpointError: A checkpoint can't be written.
        """
        self.wait()
        shapes = {name: list(tensor_range.shape) for name, tensor_range in ranges.items()}
        tensors: dict[str, Tensor] = {}  # in the order of `ranges`, which reading ahead relies on
        for name, tensor_range in ranges.items():
            values = tensor_range.values.detach()
            if self._asynchronous and copy and tensor_range.needs_copy:
                # Not pinned: PyTorch rounds pinned blocks up to powers of two, and never releases them.
                values = values.to("cpu", copy=True)
            tensors[f"{name}@{tensor_range.start}"] = values
        self._thread = threading.Thread(target=self._write, args=(tensors, shapes, meta), daemon=True)
        self._thread.start()
        if not self._asynchronous:
            self.wait()

    def check(self) -> None:
        """Raises CheckpointError if a background write failed."""
        if self._error is not None:
            raise self._error

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until the checkpoint is written, and returns False on a timeout.

        Raises:
            CheckpointError: The background write failed.
        """
        if self._thread is None:
            return True
        self._thread.join(timeout_s)
        is_done = not self._thread.is_alive()
        self.check()
        return is_done

    def _write(self, tensors: "dict[str, Tensor]", shapes: dict[str, list[int]], meta: CheckpointMeta) -> None:
        target = self._root / format_checkpoint_name(meta.step)
        folder = target if isinstance(target, RemotePath) else self._root / f".{target.name}.{self._token}"
        try:
            files = self._write_rank_files(folder, tensors, shapes)
            if self._rank == 0:
                self._complete(folder, target, replace(meta, files=meta.files | files, shapes=meta.shapes | shapes))
                self._on_complete(meta.step)
                if self._keep_last is not None:
                    with check_before_writes(self._check_ownership):
                        prune_checkpoints(self._root, keep_last=self._keep_last, keep_best=self._keep_best)
        except TakenOverError as error:
            self._error = CheckpointError(error.where, error.problem, error.remedy)
        except Exception as error:
            if self._rank == 0 and isinstance(folder, Path):
                shutil.rmtree(folder, ignore_errors=True)
            remedy = "Free disk space" if isinstance(folder, Path) else "Fix this"
            self._error = CheckpointWriteError(
                str(target),
                f"cannot be written: {str(error).rstrip('.')}.",
                f"Earlier checkpoints are kept. {remedy} and continue with resume=auto.",
            )

    def _name_shard(self, rank: int) -> str:
        name = format_state_file_name(rank, self._world_size)
        return f"{self._token}-{name}" if isinstance(self._root, RemotePath) else name

    def _write_rank_files(
        self, folder: AnyPath, tensors: "dict[str, Tensor]", shapes: dict[str, list[int]]
    ) -> dict[str, dict[str, int | str]]:
        """Writes this rank's shard and returns its files. A receipt tells rank 0 about them, or why there are none."""
        (folder / self._receipts).mkdir(parents=True, exist_ok=True)
        name = self._name_shard(self._rank)
        receipt = folder / self._receipts / f"{name}.json"
        try:
            parts = _split_shard(name, tensors)
            files = {file: self._write_shard(folder / file, part) for file, part in parts.items()}
            self._send_history()
        except Exception as error:
            with contextlib.suppress(OSError, RaylmError):
                _write_json(receipt, {"error": str(error)})
            raise
        if self._rank > 0:
            _write_json(receipt, {"files": files, "shapes": shapes})
        return files

    def _write_shard(self, path: AnyPath, tensors: "dict[str, Tensor]") -> dict[str, int | str]:
        """Returns the shard's entry in `CheckpointMeta.files`."""
        from raylm.runs.checkpoints.shard import serialize_shard

        header = b""
        size = 0

        def serialize() -> Iterator[bytes | memoryview]:
            nonlocal header, size
            size = 0
            for chunk in serialize_shard(tensors, has_checksums=self._durable, dtype=self._dtype):
                header = header or bytes(chunk)
                yield chunk
                size += len(chunk)
                self.written_bytes += len(chunk)

        write_chunks(path, serialize, durable=self._durable)
        return {"bytes": size, "header_bytes": len(header), "header_sha256": hashlib.sha256(header).hexdigest()}

    def _complete(self, folder: AnyPath, target: AnyPath, meta: CheckpointMeta) -> None:
        """Waits for all shards, however long they take: the watchdog finds stuck ranks (callbacks/heartbeat.py)."""
        paths = [folder / self._receipts / f"{self._name_shard(rank)}.json" for rank in range(1, self._world_size)]
        for rank, receipt in enumerate(map(json.loads, _wait_for_contents(paths)), start=1):
            if "error" in receipt:
                raise OSError(f"rank {rank}: {receipt['error']}")
            meta = replace(meta, files=meta.files | receipt["files"], shapes=meta.shapes | receipt["shapes"])
        if isinstance(folder, Path):
            self._store_history()
            _write_json(folder / META_FILE, asdict(meta))
            delete_path(folder / self._receipts)
            _rename_durably(folder, target.name)
            return
        staged = folder / self._receipts / META_FILE
        _write_json(staged, asdict(meta))
        entries = folder.glob("*")
        try:
            self._store_history()
            publish(staged, folder / META_FILE)
        except TakenOverError:
            list(map_in_threads(delete_path, [path for path in entries if self._token in path.name]))
            raise
        delete_path(folder / self._receipts)
        unlisted = [path for path in entries if path.name not in (META_FILE, self._receipts, *meta.files)]
        with check_before_writes(self._check_ownership):
            list(map_in_threads(delete_path, unlisted))


def _split_shard(name: str, tensors: "dict[str, Tensor]") -> "dict[str, dict[str, Tensor]]":
    """Returns the tensors of each file, by file name. A rank without tensors has no file."""
    files: dict[str, dict[str, Tensor]] = {}
    offset = 0
    for key, tensor in tensors.items():
        number = offset // MAX_FILE_BYTES
        files.setdefault(f"part{number + 1}-{name}" if number else name, {})[key] = tensor
        offset += tensor.nbytes
    return files


def _delete_leftovers(root: AnyPath) -> None:
    """Deletes the unfinished checkpoints of lost workers."""
    if isinstance(root, Path):
        for leftover in root.glob(".step-*"):
            shutil.rmtree(leftover, ignore_errors=True)
        return
    for folder in list_checkpoint_folders(root):
        if not (folder / META_FILE).is_file():
            folder.delete()


def _write_json(path: AnyPath, content: Mapping[str, object]) -> None:
    write_file(path, json.dumps(content, indent=1).encode())


def _wait_for_contents(paths: Sequence[AnyPath]) -> Iterator[bytes]:
    """Yields each file's content once it exists. Polls only the first missing file, then tries all the rest at once."""
    contents = dict.fromkeys(paths, b"")
    for path in paths:
        if not contents[path]:
            while not (content := _read_if_present(path)):  # an interrupted upload can leave an empty file
                time.sleep(_POLL_S)
            contents[path] = content
            missing = [other for other in paths if not contents[other]]
            contents.update(zip(missing, map_in_threads(_read_if_present, missing), strict=True))
        yield contents[path]


def _read_if_present(path: AnyPath) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


def _rename_durably(folder: Path, name: str) -> None:
    flush_to_disk(folder / META_FILE)
    with contextlib.suppress(OSError):  # some shared file systems cannot flush a folder
        flush_to_disk(folder)
    remove_checkpoint(folder.with_name(name))
    folder.rename(folder.with_name(name))
    with contextlib.suppress(OSError):
        flush_to_disk(folder.parent)
