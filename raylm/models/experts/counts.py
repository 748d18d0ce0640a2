"""Reads from the configuration of a model how many experts process a token. It can be used without importing torch."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_EXPERTS_PER_TOKEN = ("num_experts_per_tok", "top_k_experts", "moe_topk")
"""Names for the number of experts per token in configurations of transformers."""


def get_experts_per_token(hf_config: "PreTrainedConfig") -> int | None:
    """Returns the number of experts that process a token, or None if the configuration of the model has none."""
    text_config = hf_config.get_text_config()
    return next(filter(None, (getattr(text_config, key, None) for key in _EXPERTS_PER_TOKEN)), None)


def has_experts(config_json: Mapping[str, Any]) -> bool:
    """Returns whether the content of a config.json describes a mixture-of-experts model."""
    text_config = config_json.get("text_config") or config_json
    return any(text_config.get(key) for key in _EXPERTS_PER_TOKEN)
