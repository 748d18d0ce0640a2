"""Fills in `auto` for tests and benchmarks that start a worker without the driver."""

from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import TokenTable
from raylm.trainer.job import Layout
from raylm.training.data.steps import choose_steps
from raylm.training.data.workload import choose_micro_batch_tokens


def choose_cpu_layout(config: TrainConfig, table: TokenTable) -> Layout:
    """Returns the layout of a run that has enough memory on CPUs."""
    return Layout(
        config.cluster.num_workers, config.training.strategy, choose_micro_batch_tokens(config, table, on_gpu=False)
    )


def fill_auto(config: TrainConfig, table: TokenTable, *, scale: float = 1) -> TrainConfig:
    """Returns the workers' configuration for `scale` times as much data as `table`."""
    return choose_cpu_layout(config, table).apply(choose_steps(config, table, scale=scale).apply(config))
