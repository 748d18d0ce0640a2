"""Scales rotary position embeddings for contexts that are longer than those of the model's training.

The scaling is written into the configuration of the model, which transformers and vLLM read, so exports include it. For
`linear` and `dynamic`, both multiply `max_position_embeddings` by the factor. For other types, it must already be
scaled.
"""

from collections.abc import Mapping
from typing import Any

from raylm.config.shared import RopeConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.folder import read_config_json

_SCALED_BY_READERS = ("linear", "dynamic")
_OPTIONS = {"yarn": ("beta_fast", "beta_slow"), "llama3": ("low_freq_factor", "high_freq_factor")}
_KEPT = ("rope_theta", "partial_rotary_factor", "mrope_section", "mrope_interleaved")
_LENGTHS = ("max_position_embeddings", "n_positions", "max_seq_len")


def scale_rope(model_config: Any, section: RopeConfig, name: str) -> None:
    """Sets the scaling in a transformers configuration and replaces an existing one. name: the model, for messages.

    Raises ModelError if the model has no rotary positions or different ones for each kind of layer, or if the factor
    makes the context shorter.
    """
    config = model_config.get_text_config()
    before = getattr(config, "rope_parameters", None)
    if not before:
        raise ModelError(name, "has no rotary positions to scale.", "Remove model.rope.")
    if "rope_theta" not in before:
        raise ModelError(name, "has different rotary positions for each kind of layer.", "Remove model.rope.")
    original = section.original_max_position_embeddings or get_original_positions(config)
    kept = {key: before[key] for key in _KEPT if key in before}
    extended = round(original * section.factor)
    present = get_max_positions(config) or 0
    if extended < present:
        raise ModelError(
            "model.rope.factor",
            f"{section.factor:g} times the {original} positions before any scaling are {extended}, fewer than the "
            f"{present} of {name}.",
            f"Set a factor of {present / original:g} or more, or remove model.rope to keep the scaling of the model.",
        )
    config.max_position_embeddings = original if section.type in _SCALED_BY_READERS else extended
    if section.type == "ntk":
        # With this base, the lowest frequency is the same as in linear scaling, and the highest does not change
        # (NTK-aware interpolation, arXiv:2309.00071, section 3.1).
        head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        dim = int(head_dim * kept.get("partial_rotary_factor", 1.0))
        theta = float(kept["rope_theta"] * section.factor ** (dim / (dim - 2)))
        config.rope_parameters = {**kept, "rope_type": "default", "rope_theta": theta}
        return
    options: dict[str, Any] = {"rope_type": section.type, "factor": section.factor}
    options |= {name: getattr(section, name) for name in _OPTIONS.get(section.type, ())}
    if section.type not in _SCALED_BY_READERS:
        options["original_max_position_embeddings"] = original
    config.rope_parameters = {**kept, **options}


def build_rope_overrides(model_config: Any) -> dict[str, Any]:
    """Returns vLLM's `hf_overrides` for the positions of a configuration that `scale_rope` has changed.

    Raises ConfigError for `dynamic`, for which vLLM computes other frequencies than transformers.
    """
    config = model_config.get_text_config()
    if config.rope_parameters["rope_type"] == "dynamic":
        problem = "cannot be used for generating answers: vLLM would use other frequencies than the training."
        raise ConfigError("model.rope.type=dynamic", problem, "Set model.rope.type=yarn.")
    overrides = {"rope_parameters": config.rope_parameters, "max_position_embeddings": config.max_position_embeddings}
    return overrides if config is model_config else {"text_config": overrides}


def get_max_positions(model_config: Any) -> int | None:
    """Returns the maximum context length in tokens, including the scaling, or None if there is no limit. model_config:
    a transformers configuration, or the content of config.json."""
    config = model_config if isinstance(model_config, Mapping) else vars(model_config.get_text_config())
    config = config.get("text_config") or config
    limit = next((config[key] for key in _LENGTHS if config.get(key)), None)
    parameters = config.get("rope_parameters") or config.get("rope_scaling") or {}
    if limit is not None and parameters.get("rope_type", parameters.get("type")) in _SCALED_BY_READERS:
        return round(limit * parameters["factor"])
    return limit


def check_lengths(model: str, max_model_len: int | None, engine: Mapping[str, Any], *, max_tokens: int = 0) -> None:
    """Raises ConfigError if requests are too long for a model, or if answers leave no space for a prompt.

    model: folder or hub id. max_model_len: limit of prompt and answer together, by default the model's. engine: vLLM's
    arguments as set by the user.
    """
    limit = None if "hf_overrides" in engine else get_max_positions(read_config_json(model))
    if limit and max_model_len and max_model_len > limit:
        raise ConfigError("max_model_len", f"{max_model_len} is above the model's limit of {limit} tokens.")
    longest = max_model_len or limit
    if longest and max_tokens >= longest:
        problem = f"{max_tokens} leaves no space for a prompt: prompt and answer together can have {longest} tokens."
        raise ConfigError("max_tokens", problem, "Lower it, or use a model with a longer context.")


def get_original_positions(config: Any) -> int:
    """Returns the context length before any scaling."""
    parameters = config.rope_parameters
    if parameters.get("rope_type") in (None, "default", *_SCALED_BY_READERS):
        return int(config.max_position_embeddings)
    return int(parameters.get("original_max_position_embeddings") or config.max_position_embeddings)
