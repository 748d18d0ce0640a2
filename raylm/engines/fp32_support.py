"""Says what vLLM can't run in float32. Many of its kernels only take 16-bit inputs, and some of them don't fail until
the first request."""

from collections.abc import Mapping
from typing import Any

from raylm.engines.footprint import BITSANDBYTES
from raylm.errors import ConfigError

FP32_NAMES = ("float32", "float")
"""vLLM accepts both."""
_ADAPTER = "a LoRA adapter"
_WITH_FP32_INPUTS = ("torchao", BITSANDBYTES)
_WITH_ORDINARY_ATTENTION = ("minicpm3",)
"""Model types whose latent vectors vLLM expands before it attends to them."""


def find_fp32_obstacle(config_json: Mapping[str, Any], options: Mapping[str, Any], *, on_gpu: bool) -> str:
    """Returns the part of a model that vLLM can't run in float32, such as `latent attention`, or an empty string.

    Args:
        options: The engine's arguments under vLLM's names, with `enable_lora` if it gets an adapter.
    """
    if has_4bit_weights(config_json, options):
        return "4-bit weights"
    method = options.get("quantization") or (config_json.get("quantization_config") or {}).get("quant_method")
    if method and method not in _WITH_FP32_INPUTS and (on_gpu or method != "compressed-tensors"):
        return f"{method} weights"
    if not on_gpu:
        return ""
    text_config = config_json.get("text_config") or config_json
    if text_config.get("linear_key_head_dim"):
        return "gated delta-rule layers"
    if has_latent_attention(config_json) and text_config.get("model_type") not in _WITH_ORDINARY_ATTENTION:
        return "latent attention"
    return _ADAPTER if options.get("enable_lora") else ""


def check_fp32_support(
    config_json: Mapping[str, Any],
    options: Mapping[str, Any],
    *,
    on_gpu: bool,
    is_auto: bool,
    setting: str = "dtype",
    alternative: str = "",
) -> None:
    """Raises ConfigError with the user's choices if vLLM can't run a model in float32.

    Args:
        is_auto: Whether `auto` chose float32.
        setting: The user's name for vLLM's `dtype`.
        alternative: A sentence with another choice that the command has.
    """
    obstacle = find_fp32_obstacle(config_json, options, on_gpu=on_gpu)
    if not obstacle:
        return
    from raylm.models.precision import overflows_in_fp16  # imports PyTorch

    problem = f"vLLM cannot run {obstacle} in float32{' on a GPU' if on_gpu else ''}"
    if is_auto:
        problem += ", which is the only precision that suits this model here"
    choice = f"Set {setting}=bfloat16"
    if on_gpu:
        overflows = overflows_in_fp16(config_json)
        choice += " (on an Ampere or newer GPU)" if overflows else " (float16 on a T4 or RTX 20 series GPU)"
    choices = [f"{choice}, which is less accurate."]
    if obstacle == _ADAPTER:
        choices.append("Or use the merged export, without an adapter.")
    raise ConfigError(setting, f"{problem}.", " ".join([*choices, alternative]).strip())


def has_4bit_weights(config_json: Mapping[str, Any], options: Mapping[str, Any]) -> bool:
    """Returns whether an engine's weights are 4-bit numbers. `auto` runs those in 16 bits, never in float32."""
    quantization = config_json.get("quantization_config") or {}
    is_packed = quantization.get("format") == "pack-quantized" or quantization.get("quant_method") in ("awq", "gptq")
    return is_packed or options.get("quantization") == BITSANDBYTES


def has_latent_attention(config_json: Mapping[str, Any]) -> bool:
    """Returns whether a model has DeepSeek's kind of attention."""
    text_config = config_json.get("text_config") or config_json
    return bool(text_config.get("kv_lora_rank") or text_config.get("q_lora_rank"))
