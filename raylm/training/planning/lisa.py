"""Plans memory for LISA's active blocks and offloaded master weights (trainer/strategies/master_weights.py)."""

import itertools

import torch
from torch import nn

from raylm.config.train import TrainConfig
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.trainer.strategies.master_weights import list_block_matrices
from raylm.utils.dtypes import DTYPES


def freeze_inactive_blocks(module: LossModule, num_active: int) -> None:
    """Freezes decoder blocks to match the interval with the highest memory use.

    That interval trains the largest blocks. Ties go to the last blocks, whose backward pass runs while all activations
    are still in memory.
    """
    blocks = sorted(get_decoder_blocks(module.model), key=_count_trained_elements)
    active = set(nn.ModuleList(blocks[-num_active:]).parameters())  # other blocks may share some of them
    for parameter in set(nn.ModuleList(blocks).parameters()) - active:
        parameter.requires_grad_(False)


def convert_frozen_matrices(module: LossModule, config: TrainConfig, precision: str) -> None:
    """Casts LISA's frozen matrices to the dtype they have under the configured strategy."""
    if config.training.method != "lisa":
        return
    dtype = DTYPES[precision] if config.offloads_master_weights(precision) else torch.float32
    for matrix in _list_matrices(module):
        if not matrix.requires_grad:
            matrix.data = matrix.data.to(dtype)


def count_master_weight_bytes(module: LossModule, config: TrainConfig, precision: str) -> int:
    """Returns the host memory for master weights on all ranks together, once each block has been trained.

    The active blocks count too, because their master weights are offloaded before the next blocks are selected.
    """
    if not config.offloads_master_weights(precision):
        return 0
    return sum(matrix.numel() for matrix in _list_matrices(module)) * torch.float32.itemsize


def _count_trained_elements(block: nn.Module) -> int:
    return sum(parameter.numel() for parameter in block.parameters() if parameter.requires_grad)


def _list_matrices(module: LossModule) -> list[nn.Parameter]:
    return [module.model.get_parameter(name) for name in itertools.chain(*list_block_matrices(module))]
