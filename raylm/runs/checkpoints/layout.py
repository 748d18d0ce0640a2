"""Finds and deletes checkpoints, in a folder or in object storage. writer.py and reader.py handle their tensors.

A checkpoint is a folder such as `step-00000020`. Each rank has a file in it, `state-00001-of-00002.safetensors`, with
ranges of named tensors (runs/checkpoints/state.py) under the keys `NAME@START`. checkpoint.json has the step, the
settings of the run, the shape of each tensor, and the size and digest of each file. Folders without it, or with files
of other sizes, are incomplete and ignored.
"""

import contextlib
import json
import math
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from raylm.errors import CheckpointError, ModelError
from raylm.runs.attempts import Attempt
from raylm.storage.paths import AnyPath, PathT, to_location
from raylm.storage.remote_path import RemotePath
from raylm.stored.changes import FORMAT
from raylm.stored.reader import Stored, check_format
from raylm.utils.display import shorten_paths
from raylm.utils.formatting import format_command, quote_argument
from raylm.utils.threads import map_in_threads
from raylm.version import __version__

META_FILE = "checkpoint.json"


def format_state_file_name(rank: int, world_size: int) -> str:
    """Returns the file name of one rank's ranges."""
    return f"state-{rank:05d}-of-{world_size:05d}.safetensors"


def format_checkpoint_name(step: int) -> str:
    """Returns the folder name of a checkpoint."""
    return f"step-{step:08d}"


def parse_checkpoint_step(path: AnyPath) -> int:
    """Returns the step in a checkpoint's folder name. The folder doesn't have to exist."""
    return int(path.name.removeprefix("step-"))


@dataclass(frozen=True, slots=True)
class CheckpointMeta:
    """Content of checkpoint.json.

    Attributes:
        step: Number of optimizer steps done.
        eval_loss: Nats per token, None if the step was not evaluated.
        files: Name -> `bytes`, `header_bytes` and `header_sha256`, in rank order. A header has its tensors' checksums.
        shapes: Name of a tensor -> its full shape.
        score: The best checkpoint has the lowest one.
        tie_break: Decides between equal scores, also lowest first. Only a sweep's trials have one.
        metric: The score's name, see `Attempt.score_name`.
        version: Version of raylm.
        attempts: The attempts that produced it, in order, including any from the run this one started from.
        window_start: Where the next step's data begins, or an earlier window (`WindowStart`).
        epoch: Number of complete epochs. It tells whether a run of estimated length has steps left.
        new_names: A tensor's name in the files -> its name today, if it was renamed (stored/changes.py).
        auto_precision: What `training.precision=auto` chose. None if the user chose.
        unfit_precisions: See `ExportRecord`.
    """

    step: int
    eval_loss: float | None = None
    format: int = FORMAT
    files: dict[str, dict[str, Any]] = field(default_factory=dict)
    shapes: dict[str, list[int]] = field(default_factory=dict)
    score: float | None = None
    metric: str | None = None
    version: str = __version__
    attempts: Sequence[Attempt] = ()
    window_start: Sequence[int] = ()
    epoch: int = 0
    new_names: dict[str, str] = field(default_factory=dict)
    auto_precision: str | None = None
    unfit_precisions: tuple[str, ...] | None = None
    tie_break: float = 0.0


_META = Stored("checkpoint", CheckpointMeta)


def list_checkpoint_folders(root: PathT) -> list[PathT]:
    """Returns a run's checkpoint folders, oldest first, including incomplete ones. Skips the user's links and renamed
    copies, such as `step-00000020-backup`."""
    folders = [path for path in root.glob("step-*") if path.name[5:].isdecimal() and not path.is_symlink()]
    return cast("list[PathT]", sorted(folders, key=parse_checkpoint_step))


def list_checkpoints(root: PathT) -> list[PathT]:
    """Returns the complete checkpoints of a run, oldest first. Checks file sizes, not digests."""
    return [path for path in list_checkpoint_folders(root) if _read_if_complete(path)]


def find_newest_checkpoint(root: PathT) -> PathT | None:
    """Returns the newest complete checkpoint, or None."""
    return next((path for path in reversed(list_checkpoint_folders(root)) if _read_if_complete(path)), None)


def find_newest_step(root: AnyPath) -> int:
    """Returns the newest complete checkpoint's step, or 0 if there is none."""
    checkpoint = find_newest_checkpoint(root)
    return parse_checkpoint_step(checkpoint) if checkpoint else 0


def select_best_checkpoint(checkpoints: Iterable[CheckpointMeta]) -> CheckpointMeta | None:
    """Returns the earliest checkpoint with the lowest finite score, or None. Only scores with the same name as the
    newest one count, because a resumed run may have a different metric or validation set."""
    scored = [meta for meta in checkpoints if meta.score is not None and math.isfinite(meta.score)]
    metric = max(scored, key=lambda meta: meta.step).metric if scored else None
    scored = [meta for meta in scored if meta.metric == metric]
    return min(scored, key=lambda meta: (meta.score, meta.tie_break, meta.step), default=None)


def compute_tie_break(metrics: Mapping[str, float]) -> float:
    """Returns a trial's `CheckpointMeta.tie_break`: its validation loss, as a number that JSON can hold."""
    loss = metrics.get("eval/loss", 0.0)
    return loss if math.isfinite(loss) else 1e30


def find_checkpoint(root: PathT, step: int | str) -> PathT:
    """Returns the checkpoint of a step, or the `last` or `best` one. Raises CheckpointError if there is none."""
    checkpoints = [read_meta(path) for path in list_checkpoints(root)]
    if step == "best":
        chosen = select_best_checkpoint(checkpoints)
    else:
        chosen = next((meta for meta in reversed(checkpoints) if step in ("last", meta.step)), None)
    if chosen is None:
        wanted = {"best": " with a finite checkpoint.metric", "last": ""}.get(str(step), f" for step {step}")
        steps = ", ".join(str(meta.step) for meta in checkpoints) or "none"
        advice = " To export the newest, pass `--step last`." if checkpoints else ""
        raise CheckpointError(str(root), f"has no checkpoint{wanted}.", f"Steps with a checkpoint: {steps}.{advice}")
    return cast("PathT", root / format_checkpoint_name(chosen.step))


def read_meta(path: AnyPath) -> CheckpointMeta:
    """Reads checkpoint.json. Raises CheckpointError if the checkpoint is missing or damaged, or FormatError."""
    raw = _read_if_complete(path)
    if raw is None and not path.is_dir():
        raise CheckpointError(str(path), "there is no such checkpoint.", "Set resume=auto or a step-… folder.")
    if raw is None:
        raise CheckpointError(str(path), "is not a complete checkpoint.", "Choose another with resume=PATH.")
    check_format(raw, path.parent.parent)
    try:
        return _META.parse(raw)
    except ValueError:
        raise CheckpointError(str(path / META_FILE), "is damaged.", "Choose another with resume=PATH.") from None


def check_not_checkpoint(path: AnyPath) -> None:
    """Raises ModelError if a checkpoint's folder is given as a model or a run, with the command that exports it."""
    if path.parent.name == "checkpoints" and (meta := _read_if_complete(path)):
        run = path.parent.parent
        name = f"step-{meta['step']}"
        output = quote_argument(f"{run.name}-{name}" if isinstance(run, RemotePath) else shorten_paths(str(run / name)))
        remedy = f"Export it with `{format_export_command(run, meta['step'])} --output {output}`, then use {output}."
        raise ModelError(str(path), "is a checkpoint, not a model.", remedy)


def format_export_command(run: AnyPath, step: int | str | None) -> str:
    """Returns the shell command that exports a step, or the run's default one."""
    options = [] if step is None else ["--step", str(step)]
    return format_command(["raylm", "export", shorten_paths(to_location(run)), *options])


def prune_checkpoints(root: AnyPath, *, keep_last: int, keep_best: bool) -> None:
    """Deletes all checkpoints except the newest `keep_last` and, with keep_best, the best one of each score name."""
    checkpoints = list_checkpoints(root)
    keep = set(checkpoints[-keep_last:])
    if keep_best:
        metas = list(map_in_threads(read_meta, checkpoints))
        for name in {meta.metric for meta in metas}:
            if best := select_best_checkpoint(meta for meta in metas if meta.metric == name):
                keep.add(root / format_checkpoint_name(best.step))
    for path in checkpoints:
        if path not in keep:
            remove_checkpoint(path)


def remove_checkpoint(path: AnyPath) -> None:
    """Deletes a checkpoint if it exists. Hides it first, so that no process reads a half-deleted checkpoint."""
    if isinstance(path, RemotePath):
        (path / META_FILE).delete()
        path.delete()
        return
    hidden = path.with_name(f".{path.name}.deleted")
    shutil.rmtree(hidden, ignore_errors=True)
    with contextlib.suppress(FileNotFoundError):
        path.rename(hidden)
    shutil.rmtree(hidden, ignore_errors=True)


def _read_if_complete(path: AnyPath) -> dict[str, Any] | None:
    """Returns the content of checkpoint.json, or None if the checkpoint is incomplete."""
    try:
        raw: dict[str, Any] = json.loads((path / META_FILE).read_text())
        files = raw["files"]
        if isinstance(path, RemotePath):
            sizes = path.list_sizes()
        else:
            sizes = {name: (path / name).stat().st_size for name in files}
        return raw if all(sizes[name] == entry["bytes"] for name, entry in files.items()) else None
    except (OSError, ValueError, KeyError, TypeError):
        return None
