"""Finds, reads and deletes checkpoints. runs/checkpoints/writer.py writes them.

A checkpoint is a folder such as `step-00000020`. Each rank has a file in it, `state-00001-of-00002.safetensors`, with
pieces of named tensors (runs/checkpoints/state.py) under the keys `NAME@START`. checkpoint.json has the step, the
settings of the run, the shape of each tensor, and the size and SHA-256 of each file. Folders without it, or with files
of other sizes, are incomplete and ignored.
"""

import contextlib
import hashlib
import json
import math
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.errors import CheckpointError
from raylm.runs.attempts import FORMAT, OTHER_FORMAT_PROBLEM, OTHER_FORMAT_REMEDY, Attempt
from raylm.version import __version__

if TYPE_CHECKING:
    from torch import Tensor

META_FILE = "checkpoint.json"


def format_state_file_name(rank: int, world_size: int) -> str:
    """Returns the file name of one rank's pieces."""
    return f"state-{rank:05d}-of-{world_size:05d}.safetensors"


def format_checkpoint_name(step: int) -> str:
    """Returns the folder name of a checkpoint."""
    return f"step-{step:08d}"


def parse_checkpoint_step(path: Path) -> int:
    """Returns the step in the folder name of a checkpoint, which may have been deleted meanwhile."""
    return int(path.name.removeprefix("step-"))


@dataclass(frozen=True, slots=True)
class CheckpointMeta:
    """Content of checkpoint.json.

    step: number of optimizer steps done.
    fingerprint: see `Attempt.fingerprint`.
    eval_loss: nats per token, None if the step was not evaluated.
    files: name -> `bytes` and `sha256`.
    shapes: name of a tensor -> its full shape.
    score: the best checkpoint has the lowest one.
    metric: the score's name, see `Attempt.score_name`.
    version: version of raylm.
    attempts: those that have taken its steps, in order, also in the run that this one has started from.
    window_start: where the data of the next step begin, or an earlier window (`WindowStart`).
    """

    step: int
    fingerprint: Mapping[str, str]
    eval_loss: float | None = None
    format: int = FORMAT
    files: dict[str, dict[str, Any]] = field(default_factory=dict)
    shapes: dict[str, list[int]] = field(default_factory=dict)
    score: float | None = None
    metric: str | None = None
    version: str = __version__
    attempts: Sequence[Attempt] = ()
    window_start: Sequence[int] = ()


def list_checkpoint_folders(root: Path) -> list[Path]:
    """Returns the folders of a run's checkpoints, oldest first, also incomplete ones. Links, and copies under other
    names such as `step-00000020-backup`, belong to the user."""
    return [path for path in sorted(root.glob("step-*")) if path.name[5:].isdecimal() and not path.is_symlink()]


def list_checkpoints(root: Path) -> list[Path]:
    """Returns the complete checkpoints of a run, oldest first. Checks file sizes, not digests."""
    return [path for path in list_checkpoint_folders(root) if _is_complete(path)]


def find_newest_checkpoint(root: Path) -> Path | None:
    """Returns the newest complete checkpoint, or None."""
    return next(iter(reversed(list_checkpoints(root))), None)


def select_best_checkpoint(checkpoints: Iterable[CheckpointMeta]) -> CheckpointMeta | None:
    """Returns the earliest checkpoint with the lowest finite score, or None. Only scores with the same name as the
    newest one count, because a resumed run may have another metric or other evaluation rows."""
    scored = [meta for meta in checkpoints if meta.score is not None and math.isfinite(meta.score)]
    metric = max(scored, key=lambda meta: meta.step).metric if scored else None
    scored = [meta for meta in scored if meta.metric == metric]
    return min(scored, key=lambda meta: (meta.score, meta.step), default=None)


def find_checkpoint(root: Path, step: int | str) -> Path:
    """Returns the checkpoint of a step, or the `last` or `best` one. Raises CheckpointError if there is none."""
    checkpoints = [read_meta(path) for path in list_checkpoints(root)]
    if step == "best":
        chosen = select_best_checkpoint(checkpoints)
    else:
        chosen = next((meta for meta in reversed(checkpoints) if step in ("last", meta.step)), None)
    if chosen is None:
        wanted = {"best": " with a finite checkpoint.metric", "last": ""}.get(str(step), f" of step {step}")
        steps = ", ".join(str(meta.step) for meta in checkpoints) or "none"
        raise CheckpointError(str(root), f"has no checkpoint{wanted}.", f"Steps with a checkpoint: {steps}.")
    return root / format_checkpoint_name(chosen.step)


def read_meta(path: Path) -> CheckpointMeta:
    """Reads checkpoint.json. Raises CheckpointError if the checkpoint is missing, incomplete or has another format."""
    if not path.is_dir():
        raise CheckpointError(str(path), "there is no such checkpoint.", "Set training.resume=auto or a step-… folder.")
    if not _is_complete(path):
        raise CheckpointError(str(path), "is not a complete checkpoint.", "Choose another with training.resume=PATH.")
    return parse_meta((path / META_FILE).read_bytes(), str(path))


def parse_meta(content: bytes, where: str) -> CheckpointMeta:
    """Parses checkpoint.json. where: the checkpoint, for messages. Raises CheckpointError for another format."""
    raw = json.loads(content)
    if raw["format"] != FORMAT:
        raise CheckpointError(where, OTHER_FORMAT_PROBLEM, OTHER_FORMAT_REMEDY)
    attempts = tuple(map(Attempt.from_json, raw["attempts"]))
    return CheckpointMeta(**{**raw, "attempts": attempts})


def open_state(path: Path, meta: CheckpointMeta, *, rank: int = 0, world_size: int = 1) -> "SavedState":
    """Returns the tensors of a checkpoint, which are read on access. Each rank verifies the digests of some files.

    Raises CheckpointError if a file is damaged.
    """
    _check_digests(path, meta, sorted(meta.files)[rank::world_size])
    return SavedState(path, meta)


class SavedState(Mapping[str, "Tensor"]):
    """Full tensors by name, on the CPU. Each is joined from its pieces on access."""

    def __init__(self, path: Path, meta: CheckpointMeta) -> None:
        """Raises CheckpointError if a tensor has no pieces or no shape."""
        from safetensors import safe_open

        self._shapes = meta.shapes
        self._pieces: dict[str, list[tuple[int, safe_open, str]]] = {}
        for name in sorted(meta.files):
            file = safe_open(path / name, framework="pt")
            for key in file.offset_keys():
                tensor, _, start = key.rpartition("@")
                self._pieces.setdefault(tensor, []).append((int(start), file, key))
        if self._pieces.keys() != self._shapes.keys():
            name = sorted(self._pieces.keys() ^ self._shapes.keys())[0]
            raise CheckpointError(str(path), f"lacks the values or the shape of {name}.", "Use another checkpoint.")
        self._path = path

    def __getitem__(self, name: str) -> "Tensor":
        shape = self._shapes[name]
        return self.read_range(name, 0, math.prod(shape)).view(shape)

    def read_range(self, name: str, start: int, count: int) -> "Tensor":
        """Returns `count` elements of a tensor from `start` on, (count,) in row-major order. Reads only these
        elements."""
        import torch

        parts = [torch.empty(0)] if count == 0 else []
        position = start
        end = start + count
        for first, file, key in sorted(self._pieces[name], key=lambda piece: piece[0]):
            piece = file.get_slice(key)
            stop = min(end, first + piece.get_shape()[0])
            if first <= position < stop:
                parts.append(piece[position - first : stop - first])
                position = stop
        if position != end:
            raise CheckpointError(
                str(self._path), f"lacks elements of {name} from {position} on.", "Use another checkpoint."
            )
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def shape(self, name: str) -> tuple[int, ...]:
        """Returns the full shape of a tensor."""
        return tuple(self._shapes[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._pieces)

    def __len__(self) -> int:
        return len(self._pieces)


def _check_digests(path: Path, meta: CheckpointMeta, names: list[str]) -> None:
    for name in names:
        if compute_sha256(path / name) != meta.files[name]["sha256"]:
            raise CheckpointError(
                str(path),
                f"{name} is damaged: its SHA-256 differs.",
                "Delete the folder, then training.resume=auto uses an older one.",
            )


def prune_checkpoints(root: Path, *, keep_last: int, keep_best: bool) -> None:
    """Deletes all checkpoints except the newest `keep_last` and, with keep_best, the best one of each score name."""
    checkpoints = list_checkpoints(root)
    keep = set(checkpoints[-keep_last:])
    if keep_best:
        metas = [read_meta(path) for path in checkpoints]
        for name in {meta.metric for meta in metas}:
            if best := select_best_checkpoint(meta for meta in metas if meta.metric == name):
                keep.add(root / format_checkpoint_name(best.step))
    for path in checkpoints:
        if path not in keep:
            remove_checkpoint(path)


def remove_checkpoint(path: Path) -> None:
    """Deletes a checkpoint if it exists. Hides the folder first, so that no process reads a half-deleted checkpoint."""
    hidden = path.with_name(f".{path.name}.deleted")
    shutil.rmtree(hidden, ignore_errors=True)
    with contextlib.suppress(FileNotFoundError):
        path.rename(hidden)
    shutil.rmtree(hidden, ignore_errors=True)


def _is_complete(path: Path) -> bool:
    try:
        files = json.loads((path / META_FILE).read_text())["files"]
        return all((path / name).stat().st_size == entry["bytes"] for name, entry in files.items())
    except (OSError, ValueError, KeyError, TypeError):
        return False


def compute_sha256(path: Path) -> str:
    """Returns the SHA-256 of a file as a hexadecimal string."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
