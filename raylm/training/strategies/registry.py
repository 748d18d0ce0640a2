"""The table of strategies, and the function that builds the strategy of a run."""

import importlib
from collections.abc import Callable

import torch

from raylm.config.deepspeed import build_deepspeed_config
from raylm.config.train import TrainConfig
from raylm.data.batching.prefetch import BatchReader
from raylm.objectives.module import LossModule
from raylm.training.strategies.base import BuildOptimizer, Strategy
from raylm.training.strategies.parking import Parking

STRATEGY_CLASSES = {
    "single": "raylm.training.strategies.single:SingleStrategy",
    "ddp": "raylm.training.strategies.ddp:DdpStrategy",
    "fsdp": "raylm.training.strategies.fsdp:FsdpStrategy",
    "deepspeed": "raylm.training.strategies.deepspeed:DeepspeedStrategy",
}


def build_strategy(
    config: TrainConfig,
    module: LossModule,
    build_optimizer: BuildOptimizer,
    device: torch.device,
    *,
    precision: str,
    world_size: int,
) -> Strategy:
    """Builds the strategy that `config` selects. FSDP2 and ZeRO-3 shard the module in place. All ranks must call it."""
    constructor = get_strategy_class(config.strategy)
    if config.strategy == "deepspeed":
        hidden_size = module.model.config.get_text_config().hidden_size
        engine_config = build_deepspeed_config(config, hidden_size=hidden_size, world_size=world_size)
        blank_image = BatchReader(config.model).make_blank_image_batch
        return constructor(module, build_optimizer, device, engine_config, precision, blank_image)
    parking = None
    if config.parks_blocks(precision):
        parking = Parking(module, precision, is_sharded=config.shards_weights)
    if config.strategy == "fsdp":
        return constructor(module, build_optimizer, device, config.fsdp_or_default, precision, parking)
    if parking:
        parking.place_model(device)
    return constructor(module, build_optimizer, device, parking)


def get_strategy_class(name: str) -> Callable[..., Strategy]:
    """Imports and returns the class of a strategy."""
    module, _, attribute = STRATEGY_CLASSES[name].partition(":")
    return getattr(importlib.import_module(module), attribute)
