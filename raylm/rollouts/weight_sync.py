"""Sends the trainer's weights to a running vLLM engine through vLLM's weight transfer API.

vLLM's workers import this module before they load the model, because it contains their extension.
"""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor
from vllm.distributed.weight_transfer import WeightTransferEngine, WeightTransferEngineFactory
from vllm.platforms import current_platform

from raylm.config.train import TrainConfig
from raylm.engines.reloading import finish_reload, load_weights, start_reload
from raylm.exporting.shards import (
    choose_device_for,
    convert_to_stored_tensors,
    iterate_merged_tensors,
    iterate_unique_tensors,
)
from raylm.models.files.weight_files import get_file_layout, read_headers
from raylm.models.load import load_for_sharding
from raylm.models.prepare import prepare_model
from raylm.models.remote_code import reset_attention
from raylm.models.structure import unwrap_model
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import restore_weights

if current_platform.is_cpu():
    import raylm.engines.patches.cpu  # noqa: F401  (vLLM accepts one extension, so this one includes the fixes)


class TrainedWeights(WeightTransferEngine[SimpleNamespace, SimpleNamespace]):
    """Loads trained weights into a vLLM worker from files, which live in shared memory on a single node
    (`choose_weights_folder`).

    vLLM's own classes copy from GPU to GPU. They need full weights on the trainer's GPU, named as in the model's files,
    and a new process group whenever an engine is lost.
    """

    init_info_cls = update_info_cls = SimpleNamespace

    def init_transfer_engine(self, init_info: SimpleNamespace) -> None:
        """Loads the base model. init_info.config: a TrainConfig as JSON."""
        self._source = MergedWeights(TrainConfig.model_validate_json(init_info.config))

    def start_weight_update(self) -> None:
        """Prepares the model's layers for reloading."""
        start_reload(self.model, self.model_config)

    def update_weights(self, update_info: dict[str, str]) -> None:
        """Loads new weights. The base implementation fails on CPUs."""
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: SimpleNamespace) -> None:
        """Loads the checkpoint in `update_info.folder`. Raises ModelError if vLLM skips a weight."""
        weights = self._source.read(Path(update_info.folder), self.device, self.model_config.dtype)
        load_weights(self.model, self.model_config, weights)

    def finish_weight_update(self) -> None:
        """Converts the loaded weights to the formats of the kernels."""
        finish_reload(self.model, self.model_config)

    def shutdown(self) -> None:
        """Does nothing, because there are no connections to close."""


WeightTransferEngineFactory.register_engine("raylm", TrainedWeights)


class Extension:
    """The worker extension, which vLLM makes a base class of its worker. It only has to be imported."""


class MergedWeights:
    """Trained weights with adapters merged in, named as in the model's files. The base model is memory-mapped."""

    def __init__(self, config: TrainConfig) -> None:
        self._config = config
        model_config = reset_attention(config.model)
        self._model = prepare_model(load_for_sharding(model_config, torch.device("cpu"), precision="fp32"), config)
        self._trainable = LossModule(self._model).named_trainable_parameters() if config.method.merges else []
        for _, parameter in self._trainable:
            parameter.data = parameter.data.float()  # modules_to_save has the data type of the base

    def read(self, checkpoint: Path, device: torch.device, dtype: torch.dtype) -> Iterator[tuple[str, Tensor]]:
        """Yields the weights, one decoder block at a time. Then yields the base's tensors that Transformers ignores,
        because vLLM can have layers for them.

        Args:
            device: The engine's device. Weights are merged and cast there, because an engine has only one CPU thread.
            dtype: The engine's data type.
        """
        state = SavedState(checkpoint, read_meta(checkpoint))
        if self._config.method.merges:
            restore_weights(self._trainable, state)
            weights = iterate_merged_tensors(self._model, device)
        else:
            tensors = iterate_unique_tensors(unwrap_model(self._model))
            weights = ((name, state.get(f"model/{name}", tensor)) for name, tensor in tensors)
        placed = (
            (name, weight if weight.dtype == dtype or weight.is_cuda else weight.to(choose_device_for(weight, device)))
            for name, weight in weights
        )
        yield from convert_to_stored_tensors(self._model, placed, dtype)
        layout = get_file_layout(unwrap_model(self._model))
        stored = read_headers(layout.files)
        yield from ((key, stored[key].read()) for key in layout.unused_keys)
