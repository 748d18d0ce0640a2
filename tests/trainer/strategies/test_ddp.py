"""What DDP keeps on its device. test_strategies.py compares its results with a single process."""

import math
from functools import partial
from pathlib import Path

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from raylm.optim.build import build_optimizer
from raylm.optim.grad_scaler import LossScaler
from raylm.trainer.step import train_step
from raylm.trainer.strategies.ddp import DdpStrategy
from tests.support.ranks import Ranks
from tests.trainer.support import CPU, Rows, load_module, make_config


def _make_strategy(model: Path, device: torch.device) -> DdpStrategy:
    config = make_config(model, Path("unused"))
    module = load_module(config, CPU, "fp32")
    return DdpStrategy(module, lambda named: build_optimizer(named, config.optimizer), device)


def test_gradients_exist_only_once(pool: Ranks, tiny_model_dir: Path) -> None:
    """Even in the first steps, after a skipped step, and after LISA has switched blocks."""
    pool.run(2, _check_gradient_memory, tiny_model_dir)


def _check_gradient_memory(rank: int, world_size: int, model: Path) -> None:
    strategy = _make_strategy(model, CPU)
    parameters = dict(strategy.module.named_trainable_parameters())
    batches = [Rows().batch([rank + index]) for index in range(3)]
    sizes: dict[StorageWeakRef, int] = {}

    def record_storages(activity: str) -> None:
        for parameter in parameters.values():
            if parameter.grad is not None:
                storage = parameter.grad.untyped_storage()
                sizes[StorageWeakRef(storage)] = storage.nbytes()

    take_step = partial(train_step, strategy, batches, max_grad_norm=1.0, precision="fp32", heartbeat=record_storages)
    for frozen in ("layers.0.", "layers.1."):
        trained = frozenset(name for name in parameters if frozen not in name)
        strategy.train_only(trained)
        for step, scale in enumerate([1.0, 1.0, math.inf, 1.0]):
            earlier = set(sizes)
            sizes.clear()
            output = take_step(step=step, scaler=LossScaler(initial=scale))
            assert math.isfinite(output.grad_norm) == math.isfinite(scale)
            assert sum(sizes.values()) == sum(parameters[name].nbytes for name in trained), (frozen, step)
            assert all(storage.expired() for storage in earlier - set(sizes)), (frozen, step)
            assert all(parameter.grad is None for parameter in parameters.values())


def test_ranks_wait_for_a_broadcast_without_their_device(pool: Ranks, tiny_model_dir: Path) -> None:
    assert pool.run(2, _broadcast_without_device, tiny_model_dir) == ["rank 0", "rank 0"]


def _broadcast_without_device(rank: int, world_size: int, model: Path) -> str:
    return _make_strategy(model, torch.device("meta")).broadcast(f"rank {rank}")
