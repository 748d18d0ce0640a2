"""Logs the rest of a run's header. Only the workers know its devices and precision."""

import logging
import socket
from collections import Counter
from dataclasses import dataclass

import torch
import torch.distributed as dist

from raylm.config.train import TrainConfig
from raylm.errors import join_names
from raylm.storage.filesystem import format_path
from raylm.trainer.job import Launcher, WorkerJob
from raylm.trainer.methods.base import load_method
from raylm.utils.formatting import format_count, format_labeled

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Place:
    device: str
    node_id: str | None
    hostname: str


def log_overview(
    job: WorkerJob, device: torch.device, precision: str, launcher: Launcher, *, rank: int, world_size: int
) -> None:
    """Logs the method, the workers, where they run and the run directory on rank 0. All ranks must call it."""
    places = [_Place(_name_device(device), launcher.node_id, socket.gethostname())] * world_size
    if world_size > 1:
        dist.all_gather_object(places, places[0])
    if rank:
        return
    config = job.config
    workers = ", ".join(f"{count} on {name}" for name, count in Counter(place.device for place in places).items())
    checkpointing = "gradient checkpointing" if config.training.checkpointing_interval else ""
    rows = [
        ("method", f"{load_method(config).describe()}, objective {config.objective.name}"),
        ("workers", ", ".join(filter(None, (workers, precision, _describe_strategy(config), checkpointing)))),
        ("runs in", _describe_launch(launcher, places)),
        ("output", format_path(str(job.run_dir.store))),
    ]
    for row in rows:
        logger.info("%s", format_labeled([row]))


def _name_device(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else "CPU"


def _describe_launch(launcher: Launcher, places: list[_Place]) -> str:
    if launcher.node_id is None:
        return launcher.name
    hostnames = sorted({place.node_id: place.hostname for place in places}.values())  # nodes can share a name
    workers = format_count(len(places), "worker")
    return f"{launcher.name}, {workers} on {format_count(len(hostnames), 'node')} ({join_names(hostnames)})"


def _describe_strategy(config: TrainConfig) -> str:
    if config.strategy == "deepspeed":
        return f"DeepSpeed ZeRO-{config.deepspeed.stage}"
    return {"single": "", "ddp": "DDP", "fsdp": "FSDP2"}[config.strategy]
