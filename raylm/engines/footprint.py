"""Estimates a model's VRAM in a vLLM engine from its config and file sizes, without downloading weights."""

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from raylm.models.files.opened import open_model
from raylm.models.sizes import LAYERS_WITHOUT_ATTENTION, get_head_dim, list_layer_configs

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

BITSANDBYTES = "bitsandbytes"
"""The `quantization` with which vllm-bnb-plugin loads a model in 4 bits, as QLoRA does."""
_DEFAULT_TOKENS = 16384
"""Context to leave room for without `max_model_len`. A model's full context could take several times the GPUs."""
_PREFILL_TOKENS = 8192
"""Tokens that a sliding-window layer caches beyond its window while it reads a prompt."""


@dataclass(frozen=True, slots=True)
class ModelFootprint:
    """What one model needs.

    Attributes:
        caches: For each attention layer, its number of KV heads, and the bytes that one head caches for a full request.
        num_parts: The greatest common divisor of everything that the GPUs must share evenly, such as attention heads.
    """

    weight_bytes: int
    caches: tuple[tuple[int, int], ...]
    num_parts: int

    def can_split(self, size: int) -> bool:
        """Returns whether vLLM accepts this `tensor_parallel_size`."""
        return self.num_parts % size == 0 and all(heads % size == 0 or size % heads == 0 for heads, _ in self.caches)

    def count_cache_bytes(self, size: int) -> int:
        """Returns the KV cache on each of `size` GPUs. If there are fewer heads than GPUs, they're duplicated."""
        return sum(math.ceil(heads / size) * num_bytes for heads, num_bytes in self.caches)


def read_footprint(folder: str, arguments: Mapping[str, Any], *, has_bf16: bool = True) -> ModelFootprint | None:
    """Returns a model's footprint, or None if its files don't tell.

    Args:
        folder: The model's folder, URI or Hub ID.
        arguments: Engine arguments under vLLM's names.
        has_bf16: Whether the GPU supports bf16. Without it, some models need fp32.
    """
    try:
        model = open_model(folder, arguments.get("revision"))
        file_bytes = sum(model.read_weight_sizes().values())
        return estimate_footprint(model.config, file_bytes, arguments, has_bf16=has_bf16)
    except Exception as error:  # the Hub's errors have no common class, and vLLM knows more configs than we do
        logger.debug("%s: could not estimate its size (%s)", folder, type(error).__name__)
        return None


def estimate_footprint(
    config_json: Mapping[str, Any], file_bytes: int, arguments: Mapping[str, Any], *, has_bf16: bool = True
) -> ModelFootprint:
    """Returns the footprint of a model with this config.json and this many bytes of weight files."""
    from transformers import CONFIG_MAPPING, PreTrainedConfig

    from raylm.models.files.dequantize import get_quantization
    from raylm.models.precision import overflows_in_fp16

    text = config_json.get("text_config") or config_json.get("transformer_layer_config") or config_json
    is_known = text.get("model_type") in CONFIG_MAPPING  # its class fills in the sizes that the file leaves out
    config = (CONFIG_MAPPING[text["model_type"]] if is_known else PreTrainedConfig).from_dict(dict(text))
    layers = list_layer_configs(config)
    dtype = arguments.get("dtype") or "auto"
    value_bytes = 4 if dtype == "float32" or (dtype == "auto" and not has_bf16 and overflows_in_fp16(text)) else 2
    quantization = get_quantization(config_json)
    num_tables = 1 if getattr(config, "tie_word_embeddings", False) else 2
    num_in_tables = num_tables * getattr(config, "vocab_size", 0) * config.hidden_size
    if quantization.get("load_in_4bit"):  # vLLM gets its bf16 form, in which all but the embeddings grow fourfold
        file_bytes += 3 * (file_bytes - 2 * num_in_tables)
        quantization = {}
    weight_bytes = file_bytes
    if not quantization:
        stored_bytes = 4 if "float32" in (config_json.get("dtype"), config_json.get("torch_dtype")) else 2
        weight_bytes = file_bytes // stored_bytes * (1 if arguments.get("quantization") else value_bytes)
        if arguments.get("quantization") == BITSANDBYTES:  # half a byte per weight, except in the embeddings
            weight_bytes = (weight_bytes - num_in_tables) // 2 + num_in_tables * value_bytes
    if str(arguments.get("kv_cache_dtype")).startswith("fp8"):
        value_bytes = 1
    own_length = getattr(config, "max_position_embeddings", None) or _DEFAULT_TOKENS
    num_tokens = arguments.get("max_model_len") or min(own_length, _DEFAULT_TOKENS)
    kinds = getattr(config, "layer_types", None) or ["full_attention"] * config.num_hidden_layers
    caches = tuple(
        _estimate_cache(layers[index % len(layers)], kind, num_tokens, value_bytes)
        for index, kind in enumerate(kinds)
        if kind not in LAYERS_WITHOUT_ATTENTION
    )
    return ModelFootprint(weight_bytes, caches, math.gcd(*(_count_parts(layer, quantization) for layer in layers)))


def _estimate_cache(layer: "PreTrainedConfig", kind: str, num_tokens: int, value_bytes: int) -> tuple[int, int]:
    if kind == "sliding_attention":
        num_tokens = min(num_tokens, layer.sliding_window + _PREFILL_TOKENS)
    if getattr(layer, "kv_lora_rank", None):  # latent attention caches one vector for all heads
        return 1, (layer.kv_lora_rank + layer.qk_rope_head_dim) * num_tokens * value_bytes
    heads = getattr(layer, "num_key_value_heads", None) or layer.num_attention_heads
    return heads, 2 * get_head_dim(layer) * num_tokens * value_bytes


def _count_parts(layer: "PreTrainedConfig", quantization: Mapping[str, Any]) -> int:
    """Weights that share a quantization scale must stay on one GPU."""
    schemes = [quantization, *(group.get("weights") or {} for group in quantization.get("config_groups", {}).values())]
    group_size = 1
    for scheme in schemes:
        block = scheme.get("weight_block_size") or scheme.get("block_structure") or ()
        group_size = max(group_size, scheme.get("group_size") or 1, *block)
    widths = [getattr(layer, name, None) for name in ("intermediate_size", "moe_intermediate_size")]
    groups = [width // group_size for width in widths if isinstance(width, int)]
    return math.gcd(layer.num_attention_heads, getattr(layer, "linear_num_key_heads", 0), *groups)
