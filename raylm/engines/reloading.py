"""Replaces the weights of a model that vLLM has loaded. It runs in vLLM's workers, and imports vLLM's layers."""

import re
from collections.abc import Iterable, Iterator
from copy import copy
from typing import TYPE_CHECKING

from torch import Tensor, nn
from vllm.model_executor.layers.attention import is_deferred_attention_layer
from vllm.model_executor.layers.fused_moe.routed_experts import RoutedExperts
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead, VocabParallelEmbedding
from vllm.model_executor.model_loader import get_model_loader
from vllm.model_executor.model_loader.reload import finalize_layerwise_reload, initialize_layerwise_reload
from vllm.model_executor.model_loader.reload.layerwise import get_layerwise_info
from vllm.platforms import current_platform

from raylm.errors import ModelError

if TYPE_CHECKING:
    from vllm.config import ModelConfig
    from vllm.v1.worker.worker_base import WorkerBase

_GPT_OSS_EXPERTS = re.compile(r"(.+\.experts)\.((?:gate_up|down)_proj(?:_bias)?)")


def reload_from_files(worker: "WorkerBase", folder: str, revision: str | None) -> None:
    """Gives a worker the weights of another model with the same config.

    Raises:
        ModelError: vLLM skips a weight, or can't keep two apart.
    """
    model = worker.get_model()
    config = copy(worker.model_config)
    config.model = folder
    config.revision = revision
    weights: Iterable[tuple[str, Tensor]] = get_model_loader(worker.load_config).get_all_weights(config, model)
    if _has_tied_head(model):
        weights = _refuse_own_head(weights, config.get_vocab_size())
    start_reload(model, config)
    load_weights(model, config, weights)
    finish_reload(model, config)


def start_reload(model: nn.Module, config: "ModelConfig") -> None:
    """Prepares the model's layers for `load_weights`."""
    # From now on, weights are on the meta device, and only calls of their `weight_loader` have an effect. vLLM
    # 0.32 copies the attention sinks of gpt-oss without one, so they stay in place.
    layers = model.modules() if _is_gpt_oss(config) else ()
    sinks = {layer: layer.sinks for layer in layers if hasattr(layer, "sinks")}
    initialize_layerwise_reload(model)
    for layer, weight in sinks.items():
        layer.sinks = weight
        get_layerwise_info(layer).reset()


def load_weights(model: nn.Module, config: "ModelConfig", weights: Iterable[tuple[str, Tensor]]) -> None:
    """Loads all weights, which are named as in the model's files. Raises ModelError if vLLM skips one."""
    model.load_weights(_split_gpt_oss_experts(weights) if _is_gpt_oss(config) else weights)
    check_reloaded(model)


def finish_reload(model: nn.Module, config: "ModelConfig") -> None:
    """Converts the loaded weights to the formats of the kernels."""
    finalize_layerwise_reload(model, config)
    # On CPUs, the output layer multiplies with a packed copy of its weights. If they are tied to the embedding,
    # vLLM 0.32 does not renew this copy. Remove this once loading weights does.
    for layer in model.modules():
        if isinstance(layer, ParallelLMHead):
            layer.quant_method.process_weights_after_loading(layer)
        elif isinstance(layer, RoutedExperts) and current_platform.is_cpu():
            # The kernel reads packed weights, but vLLM 0.32 packs only the first ones that it loads.
            # Remove this once it packs them on every load.
            layer.quant_method.moe_kernel.fused_experts.process_weights_after_loading(layer)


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


def _has_tied_head(model: nn.Module) -> bool:
    """Returns whether the output layer is the embedding. vLLM decides that at startup, from the first model's files."""
    tables = [layer for layer in model.modules() if isinstance(layer, VocabParallelEmbedding)]
    has_head = any(isinstance(layer, ParallelLMHead) for layer in tables)
    return not has_head or len({layer.weight.data_ptr() for layer in tables}) < len(tables)


def _refuse_own_head(weights: Iterable[tuple[str, Tensor]], vocab_size: int) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights, and then raises ModelError if they had an output layer that isn't a copy of the embedding.
    A config can say that the two are tied although they differ, as after merging an adapter's `modules_to_save`."""
    head = None
    tables = []
    for key, weight in weights:
        if key.endswith("lm_head.weight"):
            head = weight
        elif weight.shape[:1] == (vocab_size,):
            tables.append(weight)
        yield key, weight
    if head is not None and not any(head.equal(table) for table in tables):
        raise ModelError("lm_head.weight", "differs from the embedding, but the engine has tied the two.")


def _is_gpt_oss(config: "ModelConfig") -> bool:
    return bool(config.hf_config.model_type == "gpt_oss")


def _split_gpt_oss_experts(weights: Iterable[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
    """Yields each expert under its own key, because vLLM 0.32 copies joined experts without a `weight_loader`.
    Remove this once it uses one."""
    for key, weight in weights:
        if match := _GPT_OSS_EXPERTS.fullmatch(key):
            yield from ((f"{match[1]}.{index}.{match[2]}", expert) for index, expert in enumerate(weight))
        else:
            yield key, weight
