"""LISA: trains a few decoder blocks at a time and freezes the others. Source: arXiv:2403.17919, Algorithm 1.

Only trained parameters have gradients and optimizer state, which saves memory. The selection depends only on the seed
and the number of the interval. So all ranks select the same blocks, and a run can resume within an interval.
"""

import itertools
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import nn

from raylm.errors import ConfigError
from raylm.models.load import build_meta_model
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.trainer.callbacks.base import Run
from raylm.trainer.methods.base import Method
from raylm.trainer.strategies.master_weights import list_block_matrices
from raylm.utils.display import details
from raylm.utils.dtypes import DTYPES
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from transformers import PretrainedConfig

_STREAM = 2403  # separates these random numbers from others with the same seed


class Lisa(Method):
    """Selects the decoder blocks to train at the start of each interval."""

    _interval = -1

    def check_model(self, model_config: "PretrainedConfig") -> None:
        num_layers = len(get_decoder_blocks(build_meta_model(self.config.model, model_config)))
        num_active = self.config.lisa.num_active_layers
        if num_active > num_layers:
            problem = f"{num_active} is more than the model's {format_count(num_layers, 'layer')}."
            raise ConfigError("lisa.num_active_layers", problem)

    def describe(self) -> str:
        layers = format_count(self.config.lisa.num_active_layers, "active layer")
        return f"{super().describe()} ({layers} for {format_count(self.config.lisa.interval_steps, 'step')} each)"

    def before_step(self, run: Run) -> None:
        interval = run.step // self.config.lisa.interval_steps
        if interval != self._interval:
            self._interval = interval
            self.select_weights(run)
            layers = ", ".join(map(str, self.choose_layers(len(get_decoder_blocks(run.model)), interval)))
            details.info("step %d: %s trains blocks %s", run.step + 1, self.config.training.method.upper(), layers)

    def select_weights(self, run: Run) -> None:
        interval = run.step // self.config.lisa.interval_steps
        run.strategy.train_only(self.select_parameters(run.strategy.module, interval))

    def choose_layers(self, num_layers: int, interval: int) -> list[int]:
        """Returns the indices of the blocks that are trained in an interval, in ascending order."""
        rng = np.random.default_rng([self.config.run.seed, _STREAM, interval])
        return sorted(rng.choice(num_layers, self.config.lisa.num_active_layers, replace=False).tolist())

    def select_parameters(self, module: LossModule, interval: int) -> frozenset[str]:
        """Returns the parameter names to train in an interval: the active blocks, plus everything outside a block."""
        blocks = get_decoder_blocks(module.model)
        prefix = next(name for name, child in module.model.named_modules() if child is blocks)
        active = self.choose_layers(len(blocks), interval)
        frozen = tuple(f"{prefix}.{index}." for index in range(len(blocks)) if index not in active)
        return frozenset(name for name, _ in module.named_trainable_parameters() if not name.startswith(frozen))

    def freeze_for_planning(self, module: LossModule, precision: str) -> None:
        """Keeps the largest blocks active, and casts the others' matrices to the dtype they have under the strategy.

        Ties go to the last blocks, whose backward pass runs while all activations are still in memory. But if the
        embeddings are frozen, activations are only kept from the first active block on, so the first block leads.
        """
        in_order = list(get_decoder_blocks(module.model))
        if not any(weight.requires_grad for weight in module.model.get_input_embeddings().parameters()):
            in_order.append(in_order.pop(0))
        blocks = nn.ModuleList(sorted(in_order, key=_count_trained_elements))
        active = set(blocks[-self.config.lisa.num_active_layers :].parameters())  # other blocks may share some of them
        for parameter in set(blocks.parameters()) - active:
            parameter.requires_grad_(False)
        dtype = DTYPES[precision] if self.config.offloads_master_weights(precision) else torch.float32
        for matrix in map(module.model.get_parameter, itertools.chain(*list_block_matrices(module))):
            if not matrix.requires_grad:
                matrix.data = matrix.data.to(dtype)

    def list_leaner_settings(self) -> Iterator[dict[str, str]]:
        """Yields fewer active layers, and then frozen embeddings, which depart from the paper."""
        fewer_layers = []
        num_layers = self.config.lisa.num_active_layers
        while num_layers > 1:
            num_layers //= 2
            fewer_layers.append({"lisa.num_active_layers": str(num_layers)})
        yield from fewer_layers
        if embeddings := [name for name in self._name_embeddings() if name not in self.config.training.freeze]:
            patterns = [*map(json.dumps, self.config.training.freeze), *embeddings]  # YAML would misread `*norm`
            frozen = {"training.freeze": f"[{','.join(patterns)}]"}
            yield from (layers | frozen for layers in ({}, *fewer_layers))

    def _name_embeddings(self) -> list[str]:
        """Returns the `training.freeze` patterns for the embedding and the output layer. Tied layers have only one."""
        model = build_meta_model(self.config.model, scores=self.config.objective.spec.scores)
        weights = {layer.weight for layer in (model.get_input_embeddings(), model.get_output_embeddings()) if layer}
        return [name.split(".")[-2] for name, parameter in model.named_parameters() if parameter in weights]


def _count_trained_elements(block: nn.Module) -> int:
    return sum(parameter.numel() for parameter in block.parameters() if parameter.requires_grad)
