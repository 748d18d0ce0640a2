"""Detects when an engine's dtype would round away the fine-tuning update (the change training made to the weights).

An export can have a wider dtype than its base model, because bf16 would lose a small change
(exporting/read_back.py). An engine that casts the weights back loses it too. So `auto` takes a wider type.
A server on GPUs only gets a warning, because float32 doubles the memory of the weights and of the KV cache.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raylm.config.inference import InferenceConfig
from raylm.models.files.export_record import MIN_KEPT_RATIO, find_record
from raylm.models.files.folder import read_config_json, resolve_model_folder
from raylm.utils.formatting import format_percent

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

SHORT_NAMES = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}
"""vLLM dtype names -> `export.dtype` names."""


def needs_more_than_bf16(model: str) -> bool:
    """Returns whether running a model (folder or Hub ID) in bf16 would lose an update that its files preserve."""
    return find_record(model).loses_change_in("bf16")


def choose_inference_precision(
    configs: Sequence[InferenceConfig], *, on_gpu: bool, has_bf16: bool, keep_update: bool = True
) -> str:
    """Returns bf16, fp16 or fp32: the models' `dtype`, or the fastest precision that suits them all, on any backend.

    Args:
        keep_update: Whether to avoid precisions that round away a fine-tuning update. Otherwise, it's training's rule.
    """
    from raylm.models.precision import overflows_in_fp16

    if configs[-1].dtype != "auto":
        return SHORT_NAMES[configs[-1].dtype]
    is_usable = {"bf16": has_bf16, "fp16": on_gpu, "fp32": True}
    for config in configs:
        folder = resolve_model_folder(config.model, needs_weights=False)
        if overflows_in_fp16(describe_model_type(read_config_json(folder, config.revision))):
            is_usable["fp16"] = False
        record = find_record(folder, config.revision)
        for precision in ("bf16", "fp16"):
            if keep_update and record.loses_change_in(precision):
                is_usable[precision] = False
    return next(precision for precision in is_usable if is_usable[precision])


def describe_model_type(config_json: Mapping[str, Any]) -> "PreTrainedConfig":
    """Returns a config with only the model's type, which also works for models that only vLLM can load."""
    from transformers import PreTrainedConfig

    hf_config = PreTrainedConfig()
    hf_config.model_type = (config_json.get("text_config") or {}).get("model_type") or config_json.get("model_type", "")
    return hf_config


def has_4bit_weights(config_json: Mapping[str, Any]) -> bool:
    """Returns whether a model's files have 4-bit integers, which vLLM can't run in float32."""
    quantization = config_json.get("quantization_config") or {}
    return quantization.get("format") == "pack-quantized" or quantization.get("quant_method") in ("awq", "gptq")


def warn_if_change_is_lost(model: str, dtype: str, *, use_gpu: bool, revision: str | None = None) -> None:
    """Warns if a model's files have lost the fine-tuning update, or if an engine will lose it by casting them.

    Args:
        dtype: The user's setting, which can be `auto`.
    """
    record = find_record(model, revision)
    if record.kept_ratio is not None and record.kept_ratio < MIN_KEPT_RATIO:
        kept = format_percent(record.kept_ratio)
        message = "%s keeps only %s of the fine-tuning update. Export it again with export.dtype=auto."
        logger.warning(message, model, kept)
    if dtype == "auto" and not use_gpu:
        return
    if dtype == "auto":  # vLLM keeps float16, and casts float32 to bfloat16
        dtype = "float16" if read_config_json(model, revision).get("dtype") == "float16" else "bfloat16"
    if not record.loses_change_in(SHORT_NAMES[dtype]):
        return
    remedy = "dtype=float32, which needs twice the memory" if record.loses_change_in("fp16") else "dtype=float16"
    kept = format_percent(record.dtype_ratios[SHORT_NAMES[dtype]])
    message = "%s: the engine casts the weights to %s, which keeps only %s of the fine-tuning update. Set %s."
    logger.warning(message, model, dtype, kept, remedy)
