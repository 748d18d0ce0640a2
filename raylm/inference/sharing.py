"""Decides whether one vLLM engine can answer as two models in turn, such as a run and its base.

Starting an engine takes far longer than replacing its weights. But everything else stays as the first model left it:
the layers, kernels and CUDA graphs, the KV cache's layout, and the tokenizer that finds stop strings. A switch
replaces every weight or fails, and empties the prefix cache.
"""

import json
from typing import Any

from raylm.config.inference import InferenceConfig
from raylm.engines.vllm_engine import load_engine_tokenizer
from raylm.errors import ModelError

_PER_MODEL = {"model", "adapter", "revision", "system", "template", "fallback_template", "chat_template_kwargs"}
"""Settings that only name the weights or build the prompts."""
_SIZING_OPTIONS = {
    "tensor_parallel_size",
    "gpu_memory_utilization",
    "max_num_seqs",
    "max_num_batched_tokens",
    "block_size",
    "enable_prefix_caching",
    "enforce_eager",
}
"""The `engine` options that are known to leave the weights alone."""
_UNUSED_BY_LAYERS = {
    "_name_or_path",
    "transformers_version",
    "dtype",
    "use_cache",
    "bos_token_id",
    "eos_token_id",
    "pad_token_id",
}


def can_share_engine(first: InferenceConfig, second: InferenceConfig) -> bool:
    """Returns whether an engine that has started with the first planned model can switch to the second."""
    if first.backend != "vllm" or first.model_dump(exclude=_PER_MODEL) != second.model_dump(exclude=_PER_MODEL):
        return False
    if second.adapter or first.speculation or not first.engine.keys() <= _SIZING_OPTIONS:
        return False
    if first.dtype == "auto":  # the engine's node will choose it, from the first model's files
        return False
    if (first.model, first.revision) == (second.model, second.revision):
        return True
    if first.adapter or first.trust_remote_code:
        return False
    layers = _describe_layers(first)
    return layers is not None and layers == _describe_layers(second) and _have_same_tokenizer(first, second)


def _describe_layers(config: InferenceConfig) -> dict[str, Any] | None:
    """Returns the config of a model that's fully described by it and its weights, or else None."""
    from raylm.models.load import load_model_config  # imports PyTorch

    try:
        model_config = load_model_config(config.source)
    except ModelError:  # only vLLM knows the architecture
        return None
    has_processor = model_config.get_text_config() is not model_config
    if has_processor or getattr(model_config, "quantization_config", None):
        return None
    return {key: value for key, value in model_config.to_dict().items() if key not in _UNUSED_BY_LAYERS}


def _have_same_tokenizer(*configs: InferenceConfig) -> bool:
    tokenizers = (load_engine_tokenizer(each.model, each.engine_arguments) for each in configs)
    first, second = (json.loads(tokenizer.backend_tokenizer.to_str()) for tokenizer in tokenizers)
    return all(first[part] == second[part] for part in ("model", "added_tokens", "decoder"))
