"""Sends the trainer's weights to a running vLLM engine, through vLLM's interface for weight transfer.

vLLM's workers import this module before they load the model, because it contains their extension.
"""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor
from vllm.distributed.weight_transfer import WeightTransferEngine, WeightTransferEngineFactory
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.platforms import current_platform

from raylm.config.train import TrainConfig
from raylm.models.export.shards import convert_to_stored_tensors, iterate_merged_tensors, iterate_unique_tensors
from raylm.models.load import load_for_sharding
from raylm.models.prepare import prepare_model
from raylm.models.structure import unwrap_model
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.layout import SavedState, read_meta
from raylm.runs.checkpoints.state import restore_weights

if current_platform.is_cpu():
    import raylm.engines.patches.cpu  # noqa: F401  (vLLM accepts one extension, so this one includes the fixes)


class TrainedWeights(WeightTransferEngine[SimpleNamespace, SimpleNamespace]):
    """Loads the weights in a vLLM worker. Trainer and engine exchange them in files, which are in shared memory if
    there is one node (`choose_weights_folder`).

    vLLM's own classes copy from GPU to GPU. They need full weights on the trainer's GPU, in the names of the model's
    files, and another group of processes after each lost engine.
    """

    init_info_cls = update_info_cls = SimpleNamespace

    def init_transfer_engine(self, init_info: SimpleNamespace) -> None:
        """Loads the base model. init_info.config: a TrainConfig as JSON."""
        self._source = MergedWeights(TrainConfig.model_validate_json(init_info.config))

    def start_weight_update(self) -> None:
        """Prepares the layers of the model to be loaded again."""
        initialize_layerwise_reload(self.model)

    def update_weights(self, update_info: dict[str, str]) -> None:
        """Loads new weights. The method of the base class fails on CPUs."""
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: SimpleNamespace) -> None:
        """Loads the checkpoint in `update_info.folder`."""
        self.model.load_weights(self._source.read(Path(update_info.folder)))

    def finish_weight_update(self) -> None:
        """Converts the loaded weights to the formats of the kernels."""
        finalize_layerwise_reload(self.model, self.model_config)
        # On CPUs, the output layer multiplies with a packed copy of its weights. If they are tied to the embedding,
        # vLLM 0.32 does not renew this copy.
        for layer in self.model.modules():
            if isinstance(layer, ParallelLMHead):
                layer.quant_method.process_weights_after_loading(layer)
            elif isinstance(layer, RoutedExperts) and current_platform.is_cpu():
                # The kernel reads packed weights, but vLLM 0.32 packs only the first ones that it loads.
                layer.quant_method.moe_kernel.fused_experts.process_weights_after_loading(layer)

    def shutdown(self) -> None:
        """Does nothing, because there are no connections to close."""


WeightTransferEngineFactory.register_engine("raylm", TrainedWeights)


class Extension:
    """The worker extension, which vLLM makes a base class of its worker. It only has to be imported."""


class MergedWeights:
    """The weights of a trained model with merged adapters, under the names of its files. The base model is
    memory-mapped."""

    def __init__(self, config: TrainConfig) -> None:
        self._config = config
        model_config = config.model.model_copy(update={"attention": "auto"})
        self._model = prepare_model(load_for_sharding(model_config, torch.device("cpu"), precision="fp32"), config)
        self._trainable = LossModule(self._model).named_trainable_parameters() if config.method.merges else []
        for _, parameter in self._trainable:
            parameter.data = parameter.data.float()  # modules_to_save has the data type of the base

    def read(self, checkpoint: Path) -> Iterator[tuple[str, Tensor]]:
        """Yields the weights, one decoder block at a time."""
        state = SavedState(checkpoint, read_meta(checkpoint))
        if self._config.method.merges:
            restore_weights(self._trainable, state)
            weights = iterate_merged_tensors(self._model)
        else:
            tensors = iterate_unique_tensors(unwrap_model(self._model))
            weights = ((name, state.get(f"model/{name}", tensor)) for name, tensor in tensors)
        return convert_to_stored_tensors(self._model, weights, torch.float32)
