"""Logs a summary of the run at startup. Only the workers know its devices and precision."""

import logging
from collections import Counter

import torch
import torch.distributed as dist

from raylm.config.train import TrainConfig
from raylm.training.job import WorkerJob
from raylm.utils.filesystem import format_path
from raylm.utils.formatting import align_columns, format_count

logger = logging.getLogger(__name__)


def log_overview(
    job: WorkerJob, device: torch.device, precision: str, *, start_step: int, rank: int, world_size: int
) -> None:
    """Logs the summary on rank 0, which forwards it to the driver (runs/worker_log.py). All ranks must call it."""
    device_names = [_name_device(device)] * world_size
    if world_size > 1:
        dist.all_gather_object(device_names, device_names[0])
    if rank:
        return
    config = job.config
    facts = {
        "model": format_path(config.model.path),
        "method": f"{_describe_method(config)}, objective {config.objective.name}",
        "strategy": _describe_strategy(config),
        "workers": ", ".join(f"{count} on {name}" for name, count in Counter(device_names).items()),
        "precision": precision,
        "steps": _describe_steps(job.num_steps, start_step),
        "run directory": format_path(str(job.run.store)),
    }
    lines = align_columns([[f"  {name}", value] for name, value in facts.items()])
    logger.info("workers started:\n%s", "\n".join(lines))


def _name_device(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else "CPU"


def _describe_method(config: TrainConfig) -> str:
    method = config.training.method
    if config.method.adapter:
        return f"{method} (rank {config.lora.rank})"
    if method == "lisa":
        lisa = config.lisa
        layers = format_count(lisa.num_active_layers, "active layer")
        return f"lisa ({layers} for {format_count(lisa.interval_steps, 'step')} each)"
    return method


def _describe_strategy(config: TrainConfig) -> str:
    if config.strategy == "deepspeed":
        return f"deepspeed (ZeRO-{config.deepspeed.stage})"
    return config.strategy


def _describe_steps(num_steps: int, start_step: int) -> str:
    return f"{num_steps}, continuing after step {start_step}" if start_step else str(num_steps)
