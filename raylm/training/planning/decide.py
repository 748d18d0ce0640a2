"""Makes all the choices that depend on both the data and the machines, for `plan`, `train` and a sweep's trials."""

from dataclasses import dataclass

import torch

from raylm.config.train import TrainConfig
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.runs.checkpoints.layout import CheckpointMeta, read_meta
from raylm.runs.run_dir import locate_run
from raylm.training.choices import Choices
from raylm.training.data.steps import Steps
from raylm.training.data.workload import Workload, choose_micro_batch_tokens
from raylm.training.planning.compilation import should_compile
from raylm.training.planning.hardware import Machines
from raylm.training.planning.layout import find_layout
from raylm.training.planning.search import Layout, LayoutEstimate, predict_precision
from raylm.training.resolve import ResolvedRun
from raylm.training.resume.point import locate_checkpoint


@dataclass(frozen=True, slots=True)
class Decision:
    """A run's choices, and what they rest on.

    Attributes:
        asked: The settings that were planned, with `auto` for everything that depends on the machines.
        estimate: The memory that the choices need. None if the machines' size or the model's is unknown.
    """

    choices: Choices
    asked: TrainConfig
    estimate: LayoutEstimate | None


def decide(
    resolved: ResolvedRun,
    steps: Steps,
    workload: Workload,
    machines: Machines,
    *,
    unfit_precisions: tuple[str, ...] | None = None,
) -> Decision:
    """Returns the choices for a run. If it doesn't fit, they're those that need the least memory.

    Args:
        unfit_precisions: The precisions that an earlier attempt's workers found to spoil the model.
    """
    checkpoint = locate_checkpoint(resolved.config, locate_run(resolved.config))
    start = read_meta(checkpoint) if checkpoint else CheckpointMeta(0)
    unfit = unfit_precisions or start.unfit_precisions
    precision = predict_precision(resolved.config, machines, unfit=unfit, kept=start.auto_precision)
    asked = assume_precision(resolved.config, machines, precision)

    estimate = find_layout(asked, workload, machines)
    layout = estimate.layout if estimate else _make_simplest_layout(asked, workload, machines)
    planned = resolve_checkpointing(layout.apply(asked), torch.device("cuda" if machines.use_gpu else "cpu"))
    choices = Choices(
        steps=steps,
        learning_rate=resolved.choose_rate(steps.batch_size),
        num_workers=1 if layout.num_workers == "auto" else layout.num_workers,
        strategy=planned.strategy if layout.strategy == "auto" else layout.strategy,
        micro_batch_tokens=layout.micro_batch_tokens,
        gradient_checkpointing=planned.training.gradient_checkpointing,
        compile=asked.training.compile is True or bool(estimate and should_compile(asked, estimate, workload)),
        precision=precision,
        unfit_precisions=unfit_precisions,
        engine_gpu_share=layout.engine_gpu_share,
    )
    return Decision(choices, asked, estimate)


def assume_precision(config: TrainConfig, machines: Machines, precision: str) -> TrainConfig:
    """Returns settings that are planned in a precision. They only name it if the machines alone would get another."""
    is_usual = precision == predict_precision(config, machines)
    return config if is_usual else config.replace({"training.precision": precision})


def _make_simplest_layout(config: TrainConfig, workload: Workload, machines: Machines) -> Layout:
    num_tokens = choose_micro_batch_tokens(config, workload.table, on_gpu=machines.use_gpu)
    return Layout(config.cluster.num_workers, config.training.strategy, num_tokens, machines.engine_gpu_share)
