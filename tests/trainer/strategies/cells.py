"""Short runs of every optimizer with every strategy, without Ray and files. Returns their losses."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from raylm.config.train import TrainConfig
from raylm.optim.registry import OPTIMIZERS
from tests.trainer.support import Rows, make_config

STEPS = 20
PER_STEP = 4
ROWS = Rows(2 * PER_STEP)
"""Two global batches, in turn."""
STRATEGIES: dict[str, tuple[str, ...]] = {
    "single": (),
    "ddp 2": ("training.strategy=ddp", "cluster.num_workers=2"),
    "fsdp 2": ("training.strategy=fsdp", "cluster.num_workers=2"),
    "zero-2": ("training.strategy=deepspeed", "deepspeed.stage=2", "cluster.num_workers=2"),
    "zero-3": ("training.strategy=deepspeed", "deepspeed.stage=3", "cluster.num_workers=2"),
}
LISA = ("training.method=lisa", "lisa.num_active_layers=1", "lisa.interval_steps=4")
CELLS = {**STRATEGIES, "lisa": (*STRATEGIES["fsdp 2"], *LISA)}
"""The columns of the matrix. LISA on two ranks of FSDP is compared with LISA in one process."""


RATE_SHARES = {"soap": 0.03, "lars": 100, "came": 10}
"""SOAP has no basis of its own in directions that no gradient had so far: rounding chooses one, and gradients that were
summed in another order choose another, with ddp as with the rest. LARS and CAME need a higher rate to move a tiny
model's matrices measurably in a few steps."""


SMALL: dict[str, Any] = {
    **{name: {"rank": 4, "interval_steps": 6} for name in ("galore", "apollo")},
    **{name: {"min_8bit_size": 256} for name, row in OPTIMIZERS.items() if row.eight_bit},
    **{name: {"hessian_interval_steps": 4} for name, row in OPTIMIZERS.items() if row.estimates_curvature},
    "soap": {"precondition_frequency": 5},
}
"""Options with which so small a model, in so few steps, reaches what makes a row special."""


def settings_of(name: str) -> list[str]:
    """Returns the settings of an optimizer, with the maximum learning rate of its range except for RATE_SHARES."""
    row = OPTIMIZERS[name]
    rate = row.learning_rates[1] * RATE_SHARES.get(name, 1.0)
    found = [f"optimizer.name={name}", f"optimizer.learning_rate={rate}"]
    found += ["optimizer.weight_decay=0.1", f"training.global_batch_size={PER_STEP}"]
    found += ["schedule.name=constant", "schedule.warmup_steps=2"] if row.averages else []
    return found + ([f"optimizer.options={json.dumps(SMALL[name])}"] if name in SMALL else [])


def config_of(model_dir: Path | str, name: str, settings: Sequence[str]) -> TrainConfig:
    """Returns the configuration for an optimizer and a strategy."""
    return make_config(Path(model_dir), Path("unused"), *settings_of(name), *settings)


def losses(
    rank: int, world_size: int, model_dir: str, settings: Sequence[str], names: Sequence[str], steps: int = STEPS
) -> dict[str, list[float]]:
    """Returns the loss of every step for each optimizer. Each rank gets half of the rows."""
    return {name: _losses(rank, world_size, config_of(model_dir, name, settings), steps) for name in names}


def strategy_of(config: TrainConfig) -> Any:
    """Returns the strategy of a configuration, with its model."""
    from raylm.models.load import load_model
    from raylm.models.sizes import list_head_dims
    from raylm.objectives.module import LossModule
    from raylm.optim.build import build_optimizer
    from raylm.trainer.strategies.build import build_strategy

    device = torch.device("cpu")
    module = LossModule(load_model(config.model, device))
    return build_strategy(
        config,
        module,
        lambda named: build_optimizer(named, config.optimizer, head_dims=list_head_dims(module.model.config)),
        device,
        precision="fp32",
    )


def _losses(rank: int, world_size: int, config: TrainConfig, steps: int) -> list[float]:
    from raylm.data.batching.batch import collate
    from raylm.runs.run_dir import RunDir
    from raylm.trainer.callbacks.hessian import HessianEstimate
    from raylm.trainer.job import WorkerJob
    from raylm.trainer.loop import train_loop
    from raylm.trainer.methods.lisa import Lisa
    from raylm.training.callbacks import Callback, Run, StepResult

    class Recorder(Callback):
        losses: list[float] = []

        def after_step(self, run: Run, result: StepResult) -> None:
            self.losses.append(result.loss)

    batches = [
        [
            collate([ROWS.ids[number % len(ROWS.ids)]], [ROWS.masks[number % len(ROWS.ids)]])
            for number in range(step * PER_STEP + rank, (step + 1) * PER_STEP, world_size)
        ]
        for step in range(steps)
    ]
    run = Run(WorkerJob(config, RunDir(Path("unused")), steps, (), None), strategy_of(config))
    callbacks: list[Callback] = [Recorder()]
    if OPTIMIZERS[config.optimizer.name].estimates_curvature:
        callbacks.insert(0, HessianEstimate())
    if config.training.method == "lisa":
        callbacks.insert(0, Lisa(config))
    train_loop(run, batches, callbacks)
    return Recorder.losses
