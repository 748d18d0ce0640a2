"""Fills in `auto` for tests and benchmarks that start a worker without the driver."""

from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import TokenTable
from raylm.training.attempt import OpenRun
from raylm.training.choices import Choices
from raylm.training.data.datasets import PreparedData
from raylm.training.data.steps import choose_steps
from raylm.training.data.workload import choose_micro_batch_tokens
from raylm.training.planning.hardware import Machines
from raylm.training.run import decide_run


def choose_for_cpus(run: OpenRun, data: PreparedData) -> Choices:
    """Returns a run's choices on CPUs whose memory is unknown, which takes no planning."""
    return decide_run(run, data, Machines(use_gpu=False))


def fill_auto(config: TrainConfig, table: TokenTable, *, scale: float = 1) -> TrainConfig:
    """Returns the workers' configuration for `scale` times as much data as `table`."""
    config = choose_steps(config, table, scale=scale).apply(config)
    return config.replace_auto(micro_batch_tokens=choose_micro_batch_tokens(config, table, on_gpu=False))
