"""The block in the log that says what a run does. Only the workers know its devices, precision and attention."""

import logging
from collections import Counter

import torch

from raylm.config.train import TrainConfig
from raylm.objectives.module import get_attention
from raylm.runs.progress import OPEN_END
from raylm.training.callbacks.base import Run
from raylm.utils.filesystem import format_path
from raylm.utils.formatting import align_columns, format_count

logger = logging.getLogger(__name__)


def log_overview(run: Run) -> None:
    """Logs the block on rank 0, from which the driver gets it (runs/worker_log.py). All ranks must call it."""
    config = run.config
    strategy = run.strategy
    devices = Counter(strategy.gather(_name_device(strategy.device)))
    if strategy.rank:
        return
    facts = {
        "model": format_path(config.model.path),
        "method": f"{_describe_method(config)}, objective {config.objective.name}",
        "strategy": _describe_strategy(config),
        "workers": ", ".join(f"{count} on {name}" for name, count in devices.items()),
        "precision": run.precision,
        "attention": get_attention(strategy.module.model).removeprefix("raylm_"),
        "steps": _describe_steps(run),
        "run directory": format_path(run.job.run.uri or str(run.job.run.path)),
    }
    lines = align_columns([[f"  {name}", value] for name, value in facts.items()])
    logger.info("the workers have loaded the model:\n%s", "\n".join(lines))


def _name_device(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else "CPU"


def _describe_method(config: TrainConfig) -> str:
    method = config.training.method
    if config.method.adapter:
        return f"{method} (rank {config.lora_or_default.rank})"
    if method == "lisa":
        lisa = config.lisa_or_default
        layers = format_count(lisa.num_active_layers, "active layer")
        return f"lisa ({layers} for {format_count(lisa.interval_steps, 'step')} each)"
    return method


def _describe_strategy(config: TrainConfig) -> str:
    if config.strategy == "deepspeed":
        return f"deepspeed (ZeRO-{config.deepspeed_or_default.stage})"
    return config.strategy


def _describe_steps(run: Run) -> str:
    total = str(run.job.num_steps) if run.job.num_steps < OPEN_END else "as many as the session takes"
    return f"{total}, continuing after step {run.step}" if run.step else total
