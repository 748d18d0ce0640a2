"""Gives a sweep's trials the fewest GPUs that they fit on, so that as many as possible run at a time."""

from dataclasses import replace
from pathlib import Path

from raylm.config.train import TrainConfig
from raylm.runs.run_dir import RunDir
from raylm.training.data.datasets import PreparedData
from raylm.training.job import Resources
from raylm.training.planning.hardware import Machines, find_machines
from raylm.training.planning.layout import plan_layout
from raylm.tuning.space import Settings
from raylm.tuning.trial_configs import TrialConfigs, name_trial_in_errors


def find_trial_machines(config: TrainConfig, resources: Resources) -> Machines:
    """Returns the machines as a trial sees them. Trials wait for their GPUs anyway, so all of them count as free."""
    machines = find_machines(config, resources)
    return replace(machines, free_gpus=machines.total_gpus)


def plan_trial_layout(
    configs: TrialConfigs, machines: Machines, settings: Settings, config: TrainConfig, data: PreparedData
) -> None:
    """Checks that a trial fits in memory and on disk, and chooses the worker count for similar trials if it's `auto`.

    Raises:
        DoesNotFitError: The weights, gradients and optimizer state alone are too large.
        RunDirError: The download and the checkpoints don't fit on the workers' disks.
    """
    is_auto = configs.has_auto_workers(settings) and machines.gpu is not None
    if is_auto:
        config = config.replace_layout("auto", config.training.strategy, config.training.micro_batch_tokens)
    with name_trial_in_errors(settings):
        layout = plan_layout(config, data, machines, RunDir(Path(config.run.output)), fewest=True)
    if is_auto and isinstance(layout.num_workers, int):
        configs.require_workers(settings, layout.num_workers)
