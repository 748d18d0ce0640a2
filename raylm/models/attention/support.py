"""Which attention implementations a model supports."""

from typing import TYPE_CHECKING

from raylm.models.attention.packed import register_segments
from raylm.models.attention.sparse import has_sparse_attention
from raylm.models.attention.switch import get_attention
from raylm.models.classes import get_auto_class

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel


def find_unsupported_attention(hf_config: "PreTrainedConfig") -> frozenset[str]:
    """Returns the attention implementations that the model's class does not support."""
    # These attributes are private in Transformers 5.19. Switch once a class can be asked what it supports.
    model_class = get_auto_class(hf_config)._model_mapping.get(type(hf_config), None)
    flash = ("varlen", "flash_attention_2", "flash_attention_3", "flash_attention_4")
    required_attributes = dict.fromkeys(flash, "_supports_flash_attn") | {"flex_attention": "_supports_flex_attn"}
    unsupported = {
        name for name, attribute in required_attributes.items() if not getattr(model_class, attribute, False)
    }
    kernels = getattr(model_class, "_compatible_flash_implementations", None)  # with sinks or other special scores
    unsupported |= {name for name in flash if kernels is not None and name not in kernels}
    if hasattr(model_class, "_supports_sdpa"):  # absent for models with remote code, which the startup probe tests
        if not model_class._supports_sdpa:
            unsupported.add("sdpa")
        if not model_class._can_set_attn_implementation():  # such as BLOOM
            unsupported |= {"segments", "varlen"}
    if getattr(hf_config.get_text_config(), "attn_logit_softcapping", None) is not None:
        unsupported |= {"sdpa", "varlen"}  # they ignore the soft-capping
    if has_sparse_attention(hf_config):
        unsupported |= {"segments", *required_attributes}
    return frozenset(unsupported)


def get_attention_dropout(hf_config: "PreTrainedConfig") -> float:
    """Returns the dropout rate of attention probabilities."""
    text_config = hf_config.get_text_config()
    return getattr(text_config, "attention_dropout", None) or getattr(text_config, "attn_pdrop", None) or 0.0


def has_plain_attention(hf_config: "PreTrainedConfig", max_seq_len: int) -> bool:
    """Predicts whether `spans` will support all layers. A wrong answer costs only time."""
    text_config = hf_config.get_text_config()
    layer_types = set(getattr(text_config, "layer_types", None) or ())
    window = getattr(text_config, "sliding_window", None) or max_seq_len
    is_latent = hasattr(text_config, "v_head_dim")
    has_plain_scores = not get_attention_dropout(hf_config) and "sdpa" not in find_unsupported_attention(hf_config)
    has_plain_layers = layer_types <= {"full_attention", "sliding_attention"} and not is_latent
    return has_plain_scores and has_plain_layers and window >= max_seq_len


def choose_reference_attention(model: "PreTrainedModel") -> str:
    """Returns the implementation that the startup checks trust: `sdpa` if it computes the model's whole attention.

    SDPA's math backend keeps the scores in fp32. Eager attention rounds them to 16 bits, which ruins some Qwen2 models
    (transformers#33317), so it's only for what SDPA lacks, such as capped scores and sinks.
    """
    return "sdpa" if _can_use_sdpa(model) else "eager"


def list_attention_fallbacks(model: "PreTrainedModel") -> list[str]:
    """Returns the other implementations to try for a loaded model, fastest first. They need no special kernels."""
    is_available = {
        register_segments(): model._can_set_attn_implementation() and not has_sparse_attention(model.config),
        "sdpa": _can_use_sdpa(model),
        "eager": True,
    }
    return [name for name in is_available if is_available[name] and name != get_attention(model)]


def _can_use_sdpa(model: "PreTrainedModel") -> bool:
    can_switch = model._can_set_attn_implementation() or get_attention(model) == "sdpa"
    return can_switch and model._supports_sdpa and "sdpa" not in find_unsupported_attention(model.config)
