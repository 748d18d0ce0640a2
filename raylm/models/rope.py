"""Scales rotary position embeddings (RoPE) to extend a model's context beyond its training length.

The scaling is written into the configuration of the model, which Transformers and vLLM read, so exports include it. For
`linear` and `dynamic`, both multiply `max_position_embeddings` by the factor. For other types, it must already be
scaled.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raylm.config.shared import RopeConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.files.opened import open_model
from raylm.models.sizes import list_head_dims

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_SCALED_BY_READERS = ("linear", "dynamic")
_OPTIONS = {"yarn": ("beta_fast", "beta_slow"), "llama3": ("low_freq_factor", "high_freq_factor")}
_KEPT = ("rope_theta", "partial_rotary_factor", "mrope_section", "mrope_interleaved")
_LENGTHS = ("max_position_embeddings", "n_positions", "max_seq_len")


def scale_rope(hf_config: "PreTrainedConfig", rope: RopeConfig, name: str) -> None:
    """Sets the scaling in a Transformers configuration and replaces an existing one.

    Args:
        name: The model, for messages.

    Raises:
        ModelError: The model has no rotary positions or different ones for each kind of layer, or the factor makes the
            context shorter.
    """
    text_config = hf_config.get_text_config()
    previous = getattr(text_config, "rope_parameters", None)
    if not previous:
        raise ModelError(name, "has no rotary embeddings to scale.", "Remove the rope setting.")
    if "rope_theta" not in previous:
        raise ModelError(name, "has different rotary embeddings for each layer type.", "Remove the rope setting.")
    original = rope.original_max_position_embeddings or get_original_positions(text_config)
    kept = {key: previous[key] for key in _KEPT if key in previous}
    extended = round(original * rope.factor)
    current = get_max_positions(text_config) or 0
    if extended < current:
        raise ModelError(
            "rope.factor",
            f"{rope.factor:g} times the original {original} positions is {extended}, fewer than the "
            f"{current} of {name}.",
            f"Set a factor of {current / original:g} or more, or remove rope to keep the model's scaling.",
        )
    text_config.max_position_embeddings = original if rope.type in _SCALED_BY_READERS else extended
    if rope.type == "ntk":
        # With this base, the lowest frequency is the same as in linear scaling, and the highest does not change
        # (NTK-aware interpolation, arXiv:2309.00071, section 3.1).
        dim = int(max(list_head_dims(hf_config)) * kept.get("partial_rotary_factor", 1.0))
        theta = float(kept["rope_theta"] * rope.factor ** (dim / (dim - 2)))
        text_config.rope_parameters = {**kept, "rope_type": "default", "rope_theta": theta}
        return
    options: dict[str, str | float] = {"rope_type": rope.type, "factor": rope.factor}
    options |= {name: getattr(rope, name) for name in _OPTIONS.get(rope.type, ())}
    if rope.type not in _SCALED_BY_READERS:
        options["original_max_position_embeddings"] = original
    text_config.rope_parameters = {**kept, **options}


def build_rope_overrides(hf_config: "PreTrainedConfig") -> dict[str, Any]:
    """Returns vLLM's `hf_overrides` for the positions of a configuration that `scale_rope` has changed.

    Raises:
        ConfigError: For `dynamic`, where vLLM and Transformers compute different frequencies.
    """
    text_config = hf_config.get_text_config()
    if text_config.rope_parameters["rope_type"] == "dynamic":
        problem = "cannot be used for generation: vLLM and Transformers compute different frequencies."
        raise ConfigError("rope.type=dynamic", problem, "Use yarn or ntk instead.")
    overrides = {
        "rope_parameters": text_config.rope_parameters,
        "max_position_embeddings": text_config.max_position_embeddings,
    }
    return overrides if text_config is hf_config else {"text_config": overrides}


def depends_on_batch(hf_config: "PreTrainedConfig", max_seq_len: int) -> bool:
    """Returns whether sequences of up to `max_seq_len` tokens get frequencies that depend on a batch's longest one."""
    text_config = hf_config.get_text_config()
    rope_type = (getattr(text_config, "rope_parameters", None) or {}).get("rope_type")
    return rope_type in ("dynamic", "longrope") and max_seq_len > get_original_positions(text_config)


def get_max_positions(hf_config: "PreTrainedConfig | Mapping[str, Any]") -> int | None:
    """Returns the maximum context length in tokens, including the scaling, or None if there is no limit.

    Args:
        hf_config: A Transformers configuration, or the content of config.json.
    """
    config = hf_config if isinstance(hf_config, Mapping) else vars(hf_config.get_text_config())
    config = config.get("text_config") or config
    limit = next((config[key] for key in _LENGTHS if config.get(key)), None)
    parameters = config.get("rope_parameters") or config.get("rope_scaling") or {}
    if limit is not None and parameters.get("rope_type", parameters.get("type")) in _SCALED_BY_READERS:
        return round(limit * parameters["factor"])
    return limit


def check_lengths(
    model: str,
    max_model_len: int | None,
    engine: Mapping[str, Any],
    rope_overrides: Mapping[str, Any],
    *,
    max_tokens: int = 0,
) -> None:
    """Raises ConfigError if requests are too long for a model, or if `max_tokens` leaves no space for a prompt.

    Args:
        model: Folder or Hub ID.
        max_model_len: Limit of prompt and completion together, by default the model's.
        engine: vLLM's arguments as set by the user, with the model's revision.
        rope_overrides: From `build_rope_overrides`; empty if the model keeps its own scaling.
    """
    config = rope_overrides or open_model(model, engine.get("revision")).config
    limit = None if "hf_overrides" in engine else get_max_positions(config)
    if limit and max_model_len and max_model_len > limit:
        problem = f"{max_model_len} is above the model's limit of {limit} tokens."
        raise ConfigError("max_model_len", problem, "Lower it, or extend the context with rope (docs/long-context.md).")
    longest = max_model_len or limit
    if longest and max_tokens >= longest:
        problem = f"{max_tokens} leaves no room for a prompt: prompt plus completion is limited to {longest} tokens."
        raise ConfigError("max_tokens", problem, "Lower it, or use a model with a longer context.")


def get_original_positions(text_config: "PreTrainedConfig") -> int:
    """Returns the context length before any scaling."""
    parameters = text_config.rope_parameters
    if parameters.get("rope_type") in (None, "default", *_SCALED_BY_READERS):
        return int(text_config.max_position_embeddings)
    return int(parameters.get("original_max_position_embeddings") or text_config.max_position_embeddings)
