"""Writes checkpoints while training continues.

Each rank copies its pieces of the state into host memory, and a thread writes them into a hidden folder. The thread of
rank 0 waits for the files of all ranks, writes checkpoint.json, and renames the folder. So if a process dies or the
disk is full, the previous checkpoint remains valid. The name of the hidden folder contains a token of this group of
workers, so files of a previous group cannot get into the checkpoint.

Ray Train's own checkpoints (`CheckpointUploadMode.ASYNC`) are copied once more, have no digests, and count as complete
even if one worker has not finished writing.
"""

import contextlib
import json
import os
import shutil
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.errors import CheckpointError
from raylm.runs.checkpoints.layout import (
    META_FILE,
    CheckpointMeta,
    compute_sha256,
    format_checkpoint_name,
    format_state_file_name,
    prune_checkpoints,
    remove_checkpoint,
)
from raylm.runs.checkpoints.mirror import Mirror
from raylm.utils.files import write_atomically

if TYPE_CHECKING:
    from torch import Tensor

    from raylm.runs.checkpoints.state import Piece

MAX_WAIT_S = 1800.0
"""Maximum time that rank 0 waits for the files of the other ranks after it has written its own."""
_POLL_S = 0.05


class CheckpointWriter:
    """Writes the pieces of one rank. If a write fails, the next call of any method raises the error."""

    def __init__(
        self,
        root: Path,
        *,
        rank: int = 0,
        world_size: int = 1,
        token: str = "alone",
        asynchronous: bool = True,
        durable: bool = True,
        keep_last: int | None = None,
        keep_best: bool = False,
        mirror: Mirror | None = None,
        send: Callable[[Path], None] | None = None,
        step_file: Path | None = None,
    ) -> None:
        """Deletes the incomplete checkpoints in `root`, on rank 0.

        token: a new random string, the same on all ranks.
        asynchronous: whether `save` returns before the checkpoint is written.
        durable: whether checkpoints must survive this process, and have digests.
        keep_last: number of checkpoints to keep, None for all.
        keep_best: whether the best checkpoint is kept in addition.
        mirror: gets a copy of each checkpoint.
        send: moves a file to the node of rank 0, if this rank does not share a folder with it.
        step_file: gets the step of each complete checkpoint.
        """
        self._step_file = step_file
        self._send = send
        self._durable = durable
        self._root = root
        self._rank = rank
        self._world_size = world_size
        self._token = token
        self._asynchronous = asynchronous
        self._keep_last = keep_last
        self._keep_best = keep_best
        self._mirror = mirror if rank == 0 else None
        self._thread: threading.Thread | None = None
        self._error: CheckpointError | None = None
        if rank == 0:
            for leftover in root.glob(".step-*"):
                shutil.rmtree(leftover, ignore_errors=True)

    def save(self, pieces: "Mapping[str, Piece]", meta: CheckpointMeta, *, last: bool = False) -> None:
        """Starts to write a checkpoint. Waits for the previous one first.

        last: True if training has ended, so the pieces do not change and need no copy. Raises CheckpointError.
        """
        self.wait()
        shapes = {name: list(piece.shape) for name, piece in pieces.items()}
        training_continues = self._asynchronous and not last
        changing: dict[str, Tensor] = {}
        constant: dict[str, Tensor] = {}
        for name, piece in pieces.items():
            group = changing if training_continues and not piece.is_constant else constant
            group[f"{name}@{piece.start}"] = piece.values.detach().flatten()
        tensors = _copy(changing) | _to_cpu(constant)
        self._thread = threading.Thread(target=self._write, args=(tensors, shapes, meta), daemon=True)
        self._thread.start()
        if not self._asynchronous:
            self.wait()

    def check(self) -> None:
        """Raises the CheckpointError of a write that has failed in the background."""
        if self._error is not None:
            raise self._error

    def wait(self) -> None:
        """Waits until the checkpoint is written. Raises CheckpointError."""
        if self._thread is not None:
            self._thread.join()
        self.check()

    def close(self) -> None:
        """Waits until all checkpoints are written and mirrored. Raises CheckpointError."""
        self.wait()
        if self._mirror is not None:
            self._mirror.close()

    def _write(self, tensors: "dict[str, Tensor]", shapes: dict[str, list[int]], meta: CheckpointMeta) -> None:
        target = self._root / format_checkpoint_name(meta.step)
        scratch = self._root / f".{target.name}.{self._token}"
        try:
            self._write_rank_file(scratch, tensors, shapes)
            if self._rank == 0:
                self._complete(scratch, target, meta)
                if self._step_file is not None:
                    write_atomically(self._step_file, str(meta.step))
                if self._keep_last is not None:
                    prune_checkpoints(self._root, keep_last=self._keep_last, keep_best=self._keep_best)
                if self._mirror is not None:
                    self._mirror.update(target)
        except Exception as error:
            if self._rank == 0:
                shutil.rmtree(scratch, ignore_errors=True)
            self._error = CheckpointError(
                str(target),
                f"cannot be written: {error}.",
                "Earlier checkpoints are kept. Free disk space and continue with training.resume=auto.",
            )

    def _write_rank_file(self, scratch: Path, tensors: "dict[str, Tensor]", shapes: dict[str, list[int]]) -> None:
        """Writes the file of this rank, then a JSON file that tells rank 0 that it is complete, or which error
        occurred."""
        from safetensors.torch import save_file

        scratch.mkdir(parents=True, exist_ok=True)
        name = format_state_file_name(self._rank, self._world_size)
        try:
            save_file(tensors, scratch / name)
            entry: dict[str, int | str] = {"bytes": (scratch / name).stat().st_size}
            if self._durable:
                _flush(scratch / name)
                entry["sha256"] = compute_sha256(scratch / name)
            report: dict[str, Any] = {"files": {name: entry}, "shapes": shapes}
        except Exception as error:
            report = {"error": str(error)}
            raise
        finally:
            write_atomically(scratch / f"{name}.json", json.dumps(report))
            if self._send:
                for file in (scratch / name, scratch / f"{name}.json"):
                    if file.exists():
                        self._send(file)

    def _complete(self, scratch: Path, target: Path, meta: CheckpointMeta) -> None:
        deadline = time.monotonic() + MAX_WAIT_S
        for rank in range(self._world_size):
            path = scratch / f"{format_state_file_name(rank, self._world_size)}.json"
            while not path.exists():
                if time.monotonic() > deadline:
                    raise OSError(f"rank {rank} has not written its file")
                time.sleep(_POLL_S)
            report = json.loads(path.read_text())
            if "error" in report:
                raise OSError(f"rank {rank}: {report['error']}")
            path.unlink()
            meta = replace(meta, files=meta.files | report["files"], shapes=meta.shapes | report["shapes"])
        (scratch / META_FILE).write_text(json.dumps(asdict(meta), indent=1))
        _flush(scratch / META_FILE)
        with contextlib.suppress(OSError):  # some shared file systems cannot flush a folder
            _flush(scratch)
        remove_checkpoint(target)
        scratch.rename(target)
        with contextlib.suppress(OSError):
            _flush(self._root)


def _copy(tensors: "dict[str, Tensor]") -> "dict[str, Tensor]":
    """Copies tensors into host memory. Copies from a GPU use pinned memory, which torch reuses for the next
    checkpoint."""
    import torch

    pinned = any(tensor.is_cuda for tensor in tensors.values())
    copies = {}
    for key, tensor in tensors.items():
        copy = torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=pinned)
        copies[key] = copy.copy_(tensor, non_blocking=pinned)
    if pinned:
        torch.cuda.synchronize()
    return copies


def _to_cpu(tensors: "dict[str, Tensor]") -> "dict[str, Tensor]":
    """Moves tensors to the CPU. Copies those that share memory, such as ranges of a flat tensor, because safetensors
    rejects them."""
    seen: set[int] = set()
    separate = {}
    for key, tensor in tensors.items():
        memory = tensor.untyped_storage()
        shared = memory.nbytes() != tensor.nbytes or memory.data_ptr() in seen
        seen.add(memory.data_ptr())
        separate[key] = tensor.clone() if shared and tensor.device.type == "cpu" else tensor.cpu()
    return separate


def _flush(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
