"""Checks that the workers' disks have room for the model's download, the checkpoints and the export.

How many checkpoints a run writes can depend on its speed and its scores, so both the fewest and the most are counted.
The fewest include one timed checkpoint if the run is expected to last that long.
"""

import math
import shutil
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from raylm.cluster.connection import is_on_cluster
from raylm.cluster.node_calls import call_on_nodes
from raylm.cluster.placement import list_nodes
from raylm.config.train import TrainConfig
from raylm.config.trainer import MAX_AUTO_EVALUATIONS
from raylm.errors import RunDirError, join_names
from raylm.models.files.folder import list_model_files
from raylm.models.files.opened import open_model
from raylm.runs.checkpoints.layout import list_checkpoint_folders, list_checkpoints, parse_checkpoint_step
from raylm.runs.run_dir import RunDir
from raylm.storage.filesystem import get_scheme
from raylm.utils.formatting import format_count, format_gib


@dataclass(frozen=True, slots=True)
class DiskNeed:
    """How much a folder grows during training, and by the end of the export. `setting` controls its location."""

    name: str
    folder: Path
    setting: str
    training_bytes: int
    final_bytes: int


@dataclass(frozen=True, slots=True)
class DiskShortage:
    """A disk that will fill up, or that might if `is_certain` is false."""

    error: RunDirError
    is_certain: bool


def find_disk_shortage(
    config: TrainConfig,
    run: RunDir,
    *,
    checkpoint_bytes: int,
    export_bytes: int,
    num_steps: int | None = None,
    min_step_s: float = 0.0,
) -> DiskShortage | None:
    """Returns a shortage if a file system could fill up on one of the nodes that the workers may be placed on.

    Args:
        checkpoint_bytes: One checkpoint, summed over all ranks.
        export_bytes: The exported model and adapter. For a run in object storage, add the checkpoint's weights.
        num_steps: The run's length, if known. A short run writes fewer checkpoints than it could keep.
        min_step_s: The least time that a step is expected to take, which tells whether a timed checkpoint is due.
    """

    def check_node() -> DiskShortage | None:
        needs = list(_list_downloads(config))
        replaced = () if config.training.resume else (run.export, run.adapter)
        freed = _sum_sizes(file for folder in replaced for file in list_model_files(folder))
        added = export_bytes if config.export.enabled else 0
        needs.append(DiskNeed("the export", run.path, "HF_HOME" if run.uri else "output", -freed, added - freed))
        if not isinstance(run.checkpoints, Path):
            return _find_shortage(needs, needs)
        plan = partial(
            plan_checkpoints, config, run.checkpoints, checkpoint_bytes, num_steps=num_steps, min_step_s=min_step_s
        )
        certain = plan(config.checkpoint.keep_last, only_certain=True)
        possible = plan(config.checkpoint.keep_last)
        advice = "" if _find_full_disk([*needs, plan(1)]) else " Setting checkpoint.keep_last=1 is also enough."
        return _find_shortage([*needs, certain], [*needs, possible], advice)

    return _check_nodes(config, check_node)


def find_joint_shortage(
    configs: Sequence[TrainConfig], certain: Sequence[DiskNeed], possible: Sequence[DiskNeed], advice: str
) -> DiskShortage | None:
    """Like `find_disk_shortage`, but for runs that share nodes. Adds their downloads to the given disk needs."""

    def check_node() -> DiskShortage | None:
        downloads = dict.fromkeys(need for config in configs for need in _list_downloads(config))
        return _find_shortage([*downloads, *certain], [*downloads, *possible], advice)

    return _check_nodes(configs[0], check_node)


def _check_nodes(config: TrainConfig, check_node: Callable[[], DiskShortage | None]) -> DiskShortage | None:
    if not is_on_cluster():
        return check_node()
    nodes = [node for node in config.cluster.placement.select(list_nodes()) if node.resources.get("CPU")]
    gpu_nodes = [node for node in nodes if node.resources.get("GPU")]
    if config.cluster.use_gpu is True or (config.cluster.use_gpu == "auto" and gpu_nodes):
        nodes = gpu_nodes
    shortages = filter(None, call_on_nodes([node.id for node in nodes], check_node).values())
    return max(shortages, key=lambda shortage: shortage.is_certain, default=None)


def _find_shortage(certain: Iterable[DiskNeed], possible: Iterable[DiskNeed], advice: str = "") -> DiskShortage | None:
    return _find_full_disk(certain, advice, is_certain=True) or _find_full_disk(possible, advice)


def _find_full_disk(needs: Iterable[DiskNeed], advice: str = "", *, is_certain: bool = False) -> DiskShortage | None:
    disks: dict[int, list[DiskNeed]] = {}
    for need in needs:
        disks.setdefault(_find_existing(need.folder).stat().st_dev, []).append(need)
    for disk in disks.values():
        num_bytes = max(sum(need.training_bytes for need in disk), sum(need.final_bytes for need in disk))
        usage = shutil.disk_usage(_find_existing(disk[0].folder))
        if usage.total and num_bytes > usage.free:  # some mounted buckets report no size
            growing = [need for need in disk if max(need.training_bytes, need.final_bytes) > 0]
            names = join_names([need.name for need in growing])
            settings = join_names(sorted({need.setting for need in growing}))
            verb = "needs at least" if is_certain else "may need up to"
            error = RunDirError(
                f"{growing[-1].folder} on {socket.gethostname()}",
                f"has {format_gib(usage.free)} GiB free, but {verb} {format_gib(num_bytes)} GiB for {names}.",
                f"Free up disk space, or point {settings} to a larger disk.{advice}",
            )
            return DiskShortage(error, is_certain)
    return None


def plan_checkpoints(
    config: TrainConfig,
    root: Path,
    num_bytes: int,
    keep_last: int | None,
    num_steps: int | None,
    *,
    only_certain: bool = False,
    min_step_s: float = 0.0,
) -> DiskNeed:
    """Returns the most space that a run's checkpoints can take, or the least with `only_certain`.

    An old checkpoint is deleted only once a new one is complete. Overwriting a run deletes its checkpoints up front.
    """
    checkpoint = config.checkpoint
    resumed = list_checkpoints(root) if config.training.resume else []
    first_step = max(map(parse_checkpoint_step, resumed), default=0)
    last_step = num_steps or config.training.max_steps
    steps_left = max(0, last_step - first_step) if last_step else math.inf
    num_kept = keep_last or math.inf  # the best checkpoint may be among them
    num_certain = _count_certain_saves(config, first_step, last_step)
    if last_step and _has_timed_save(config, steps_left - 1, min_step_s):  # more saves depend on the disk's speed
        num_certain = 2
    if only_certain:
        num_saves = num_certain
    else:
        num_improvements = _count_improvements(config, first_step, last_step)
        interval = (checkpoint.interval_steps, checkpoint.saves_per_epoch)
        num_saves = _count_intervals(config, *interval, first_step, last_step) + num_improvements
        has_scores = num_improvements or any(interval)
        num_kept += bool(checkpoint.keep_best and has_scores)
    if min(num_saves, num_kept) == math.inf:  # no realistic upper bound is known
        num_saves = num_certain
    num_written = len(resumed) + min(steps_left, num_saves)
    peak = int(min(num_written, max(num_kept, len(resumed)) + 1))
    final = int(min(peak, num_kept)) if peak > len(resumed) else peak
    deleted = [*root.glob(".step-*"), *(() if config.training.resume else list_checkpoint_folders(root))]
    held = len(resumed) * num_bytes + _sum_sizes(file for folder in deleted for file in folder.glob("*"))
    name = f"{format_count(peak, 'checkpoint')} of {format_gib(num_bytes)} GiB"
    return DiskNeed(name, root, "output", peak * num_bytes - held, final * num_bytes - held)


def _count_certain_saves(config: TrainConfig, first_step: int, last_step: int | None) -> float:
    """Returns the fewest checkpoints that a run saves, whatever its speed and scores. The last step is always saved."""
    training = config.training
    checkpoint = config.checkpoint
    if training.early_stopping_patience or training.max_time_s:
        return 1
    if checkpoint.interval_steps and last_step:
        return _count_intervals(config, checkpoint.interval_steps, None, first_step, last_step)
    if checkpoint.saves_per_epoch and training.epoch_limit and not (first_step or training.max_steps):
        return max(1, math.floor(checkpoint.saves_per_epoch * training.epoch_limit))
    return 1


def _has_timed_save(config: TrainConfig, num_steps: float, step_s: float) -> bool:
    """Returns whether the run is sure to reach a timed checkpoint within `num_steps`."""
    training = config.training
    if training.early_stopping_patience or num_steps < 1:
        return False
    return min(num_steps * step_s, training.max_time_s or math.inf) > config.checkpoint.first_timed_save_s


def _count_improvements(config: TrainConfig, first_step: int, last_step: int | None) -> float:
    """Returns the most extra checkpoints that a run can save for reaching a new best score."""
    if not config.saves_best_evaluation:
        return math.inf if config.exports_best else 0
    training = config.training
    if config.has_auto_eval_interval:
        num_epochs = math.inf if training.early_stopping_patience else training.epoch_limit or math.inf
        return math.ceil(min(num_epochs, MAX_AUTO_EVALUATIONS)) - 1  # the last step is saved anyway
    interval = (training.eval_interval_steps, training.explicit_evals_per_epoch)
    if any(interval) and interval == (config.checkpoint.interval_steps, config.checkpoint.saves_per_epoch):
        return 0
    return max(0, _count_intervals(config, *interval, first_step, last_step) - 1)


def _count_intervals(
    config: TrainConfig, steps: int | None, per_epoch: int | None, first_step: int, last_step: int | None
) -> float:
    """Returns the most intervals that can end in the remaining steps, or infinity if that's unknown."""
    if steps and last_step:
        return max(0, math.ceil(last_step / steps) - first_step // steps)
    if per_epoch and config.training.epoch_limit:
        return per_epoch * math.ceil(config.training.epoch_limit)
    return math.inf


def _list_downloads(config: TrainConfig) -> Iterator[DiskNeed]:
    """Yields the disk space for each model whose weights this node still has to download."""
    models = [(config.model.path, config.model.revision), (config.objective.teacher, config.objective.teacher_revision)]
    for model, revision in dict.fromkeys(models):
        if not model or Path(model).exists():
            continue
        files = open_model(model, revision)
        folder = files.fetch()
        num_bytes = 0
        with suppress(Exception):  # the download will report it
            num_bytes = sum(size for file, size in files.read_weight_sizes().items() if not file.exists())
        if not num_bytes or _has_bf16_copy(folder):
            continue
        setting = "HF_HOME" if get_scheme(model) else "HF_HUB_CACHE"
        yield DiskNeed(f"the {format_gib(num_bytes)} GiB download of {model}", folder, setting, num_bytes, num_bytes)


def _has_bf16_copy(snapshot: Path) -> bool:
    from raylm.models.files.dequantize import find_converted_snapshot  # imports PyTorch

    return find_converted_snapshot(snapshot) is not None


def _find_existing(folder: Path) -> Path:
    return next(filter(Path.exists, [folder, *folder.parents]))


def _sum_sizes(files: Iterable[Path]) -> int:
    return sum(file.lstat().st_size for file in files)
