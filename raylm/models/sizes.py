"""Reads sizes from a model config, where each family names them differently. Doesn't import torch."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

LAYERS_WITHOUT_ATTENTION = ("linear_attention", "mamba", "conv", "mlp", "moe")
"""Layer types in Transformers that cache no keys, and whose cost per token doesn't grow with the sequence length."""
_EXPERTS_PER_TOKEN = ("num_experts_per_tok", "top_k_experts", "moe_topk")
"""Names for the number of experts per token in configurations of Transformers."""


def list_layer_configs(hf_config: "PreTrainedConfig") -> list["PreTrainedConfig"]:
    """Returns the configuration of each decoder block, or a single one if all blocks have the same.

    Read the sizes of heads and windows from these. If a setting differs by layer, as in Gemma 4, the configuration of
    the model raises an error for it, even in `getattr` with a default.
    """
    text_config = hf_config.get_text_config()
    return list(text_config.per_layer_config) if text_config.is_heterogeneous else [text_config]


def get_head_dim(layer: "PreTrainedConfig") -> int:
    """Returns the size of an attention head in one of `list_layer_configs`."""
    return getattr(layer, "head_dim", None) or layer.hidden_size // layer.num_attention_heads


def list_head_dims(hf_config: "PreTrainedConfig") -> list[int]:
    """Returns the distinct attention head sizes in ascending order. Empty for a model without attention."""
    sizes = set()
    for layer in list_layer_configs(hf_config):
        if getattr(layer, "head_dim", None) or getattr(layer, "num_attention_heads", None):
            sizes.add(get_head_dim(layer))
    return sorted(sizes)


def find_largest_head_dim(hf_config: "PreTrainedConfig") -> int | None:
    """Returns the largest query, key or value head that an attention kernel gets, or None without attention."""
    sizes = list_head_dims(hf_config)
    for layer in list_layer_configs(hf_config):  # in DeepSeek's latent attention, `head_dim` is only the rotary part
        sizes.append(sum(getattr(layer, part, None) or 0 for part in ("qk_nope_head_dim", "qk_rope_head_dim")))
        sizes.append(getattr(layer, "v_head_dim", None) or 0)
    return max(sizes) or None


def get_experts_per_token(hf_config: "PreTrainedConfig") -> int | None:
    """Returns the number of experts that process a token, or None if the model's configuration has none."""
    text_config = hf_config.get_text_config()
    count = next(filter(None, (getattr(text_config, key, None) for key in _EXPERTS_PER_TOKEN)), None)
    return max(count) if isinstance(count, list) else count  # Hunyuan has one for each layer


def has_experts(config_json: Mapping[str, Any]) -> bool:
    """Returns whether the content of a config.json describes a mixture-of-experts model."""
    text_config = config_json.get("text_config") or config_json
    return any(text_config.get(key) for key in _EXPERTS_PER_TOKEN)
