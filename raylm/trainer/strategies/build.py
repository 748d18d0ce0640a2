"""Builds a run's strategy. FSDP and DeepSpeed are imported only by the runs that use them."""

import torch

from raylm.config.deepspeed import build_deepspeed_config
from raylm.config.train import TrainConfig
from raylm.data.batching.prefetch import BatchReader
from raylm.objectives.module import LossModule
from raylm.trainer.strategies.base import BuildOptimizer, SingleStrategy, Strategy
from raylm.trainer.strategies.ddp import DdpStrategy
from raylm.trainer.strategies.master_weights import MasterWeights


def build_strategy(
    config: TrainConfig,
    module: LossModule,
    build_optimizer: BuildOptimizer,
    device: torch.device,
    *,
    precision: str,
) -> Strategy:
    """Builds the strategy that `config` selects. FSDP2 and ZeRO-3 shard the module in place. All ranks must call it."""
    if config.strategy == "deepspeed":
        from raylm.trainer.strategies.deepspeed import DeepspeedStrategy

        hidden_size = module.model.config.get_text_config().hidden_size
        engine_config = build_deepspeed_config(config, hidden_size=hidden_size, precision=precision)
        blank_image = BatchReader(config.model).make_blank_image_batch
        return DeepspeedStrategy(module, build_optimizer, device, engine_config, precision, blank_image)
    master_weights = None
    if config.offloads_master_weights(precision):
        master_weights = MasterWeights(module, precision, is_sharded=config.shards_weights)
    if config.strategy == "fsdp":
        from raylm.trainer.strategies.fsdp import FsdpStrategy

        return FsdpStrategy(module, build_optimizer, device, config.fsdp, precision, master_weights)
    if master_weights:
        master_weights.place_model(device)
    if config.strategy == "ddp":
        return DdpStrategy(module, build_optimizer, device, master_weights)
    return SingleStrategy(module, build_optimizer, device, master_weights)
