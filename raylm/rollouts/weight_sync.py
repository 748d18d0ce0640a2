"""Sends the trainer's weights to a running vLLM engine through vLLM's weight transfer API.

vLLM's workers import this module before they load the model, because it contains their extension.
"""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import Tensor, nn
from vllm.distributed.weight_transfer import WeightTransferEngine, WeightTransferEngineFactory
from vllm.model_executor.layers.attention import is_deferred_attention_layer
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.model_executor.model_loader.reload.layerwise import get_layerwise_info
from vllm.platforms import current_platform

from raylm.config.train import TrainConfig
from raylm.errors import ModelError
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

_GPT_OSS_EXPERTS = re.compile(r"(.+\.experts)\.((?:gate_up|down)_proj(?:_bias)?)")


class TrainedWeights(WeightTransferEngine[SimpleNamespace, SimpleNamespace]):
    """Loads trained weights into a vLLM worker from files, which live in shared memory on a single node
    (`choose_weights_folder`).

    vLLM's own classes copy from GPU to GPU. They need full weights on the trainer's GPU, named as in the model's files,
    and a new process group whenever an engine is lost.
    """

    init_info_cls = update_info_cls = SimpleNamespace

    @property
    def _is_gpt_oss(self) -> bool:
        return bool(self.model_config.hf_config.model_type == "gpt_oss")

    def init_transfer_engine(self, init_info: SimpleNamespace) -> None:
        """Loads the base model. init_info.config: a TrainConfig as JSON."""
        self._source = MergedWeights(TrainConfig.model_validate_json(init_info.config))

    def start_weight_update(self) -> None:
        """Prepares the model's layers for reloading."""
        # From now on, weights are on the meta device, and only calls of their `weight_loader` have an effect. vLLM
        # 0.32 copies the attention sinks of gpt-oss without one, so they stay in place.
        layers = self.model.modules() if self._is_gpt_oss else ()
        sinks = {layer: layer.sinks for layer in layers if hasattr(layer, "sinks")}
        initialize_layerwise_reload(self.model)
        for layer, weight in sinks.items():
            layer.sinks = weight
            get_layerwise_info(layer).reset()

    def update_weights(self, update_info: dict[str, str]) -> None:
        """Loads new weights. The base implementation fails on CPUs."""
        self.receive_weights(self.parse_update_info(update_info))

    def receive_weights(self, update_info: SimpleNamespace) -> None:
        """Loads the checkpoint in `update_info.folder`. Raises ModelError if vLLM skips a weight."""
        weights = self._source.read(Path(update_info.folder), self.device, self.model_config.dtype)
        self.model.load_weights(_split_gpt_oss_experts(weights) if self._is_gpt_oss else weights)
        check_reloaded(self.model)

    def finish_weight_update(self) -> None:
        """Converts the loaded weights to the formats of the kernels."""
        finalize_layerwise_reload(self.model, self.model_config)
        # On CPUs, the output layer multiplies with a packed copy of its weights. If they are tied to the embedding,
        # vLLM 0.32 does not renew this copy. Remove this once loading weights does.
        for layer in self.model.modules():
            if isinstance(layer, ParallelLMHead):
                layer.quant_method.process_weights_after_loading(layer)
            elif isinstance(layer, RoutedExperts) and current_platform.is_cpu():
                # The kernel reads packed weights, but vLLM 0.32 packs only the first ones that it loads.
                # Remove this once it packs them on every load.
                layer.quant_method.moe_kernel.fused_experts.process_weights_after_loading(layer)

    def shutdown(self) -> None:
        """Does nothing, because there are no connections to close."""


WeightTransferEngineFactory.register_engine("raylm", TrainedWeights)


def check_reloaded(model: nn.Module) -> None:
    """Raises ModelError if the update in progress missed any of the vLLM model's weights.

    vLLM would only log a warning and keep the old values, or use uninitialized ones if it has loaded another weight of
    the same layer.
    """
    loaded: set[int] = set()
    unloaded: dict[int, str] = {}  # by the tensors that the kernels read, which tied weights share
    for prefix, layer in model.named_modules():
        if is_deferred_attention_layer(layer):  # it has only scales, which have defaults
            continue
        info = get_layerwise_info(layer)
        received = {name for name, _ in info.loaded_weights}
        computes_scales = received and getattr(getattr(layer, "quant_method", None), "uses_meta_device", False)
        kernel_weights = info.kernel_tensors[0] if info.kernel_tensors else {}
        for name, weight in layer.named_parameters(recurse=False):
            identity = id(kernel_weights.get(name, weight))
            if weight.is_meta and name not in received and not computes_scales:
                unloaded[identity] = f"{prefix}.{name}"
            else:
                loaded.add(identity)
    names = [name for identity, name in unloaded.items() if identity not in loaded]
    if names:
        raise ModelError(
            type(model).__name__,
            f"vLLM did not load trained values for {len(names)} of its weights, such as {names[0]}.",
            "Rollouts wouldn't come from the trained model. Use a different model for online training.",
        )


def _split_gpt_oss_experts(weights: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Yields each expert under its own key, because vLLM 0.32 copies joined experts without a `weight_loader`.
    Remove this once it uses one."""
    for key, weight in weights:
        if match := _GPT_OSS_EXPERTS.fullmatch(key):
            yield from ((f"{match[1]}.{index}.{match[2]}", expert) for index, expert in enumerate(weight))
        else:
            yield key, weight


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
