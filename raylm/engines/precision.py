"""Chooses the precision for inference, for every command and backend.

`auto` avoids two kinds of precision: those that spoil the model (models/rounding.py), and those that round away the
fine-tuning update, for which its export got a wider dtype (exporting/read_back.py). A model's record names both.

Without a record, a model that's stored in bf16 is trusted to run in it. On a GPU, one that's stored in fp16 keeps that,
which costs nothing. On a CPU, the alternative is fp32, so the model is measured first.

vLLM can't run every model in fp32: see fp32_support.py.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raylm.config.inference import InferenceConfig
from raylm.errors import ModelError
from raylm.models.files.export_record import MIN_KEPT_RATIO, ExportRecord, find_record
from raylm.models.files.folder import has_score_head, read_config_json
from raylm.utils.formatting import format_percent

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

logger = logging.getLogger(__name__)

SHORT_NAMES = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}
"""vLLM dtype names -> `export.dtype` names."""


def choose_inference_precision(
    configs: Sequence[InferenceConfig],
    *,
    on_gpu: bool,
    has_bf16: bool,
    keep_update: bool = True,
    may_measure: bool = True,
    unfit: Collection[str] = (),
) -> str:
    """Returns bf16, fp16 or fp32: the models' `dtype`, or the fastest precision that suits them all, on any backend.

    Args:
        configs: With each `model` resolved to a folder, URI or Hub ID.
        keep_update: Whether to avoid precisions that round away a fine-tuning update.
        may_measure: Whether this machine may download and run a model that has no record.
        unfit: More precisions to avoid.
    """
    from raylm.models.precision import choose_precision, overflows_in_fp16

    if configs[-1].dtype != "auto":
        return SHORT_NAMES[configs[-1].dtype]
    avoided = set(unfit)
    for config in configs:
        for record in _find_records(config):
            avoided |= record.list_harmful_precisions(keep_update=keep_update)
    if may_measure and has_bf16 and not on_gpu and "bf16" not in avoided:
        avoided.update(*(find_unfit_precisions(config, may_measure=True) for config in configs))
    config_jsons = list(map(_read_config, configs))
    strictest = max(map(describe_model_type, config_jsons), key=overflows_in_fp16)
    preferred = "fp16" if "float16" in map(_get_stored_dtype, config_jsons) else None
    return choose_precision("auto", strictest, on_gpu=on_gpu, has_bf16=has_bf16, unfit=avoided, preferred=preferred)


def find_unfit_precisions(config: InferenceConfig, *, may_measure: bool) -> tuple[str, ...]:
    """Returns the precisions that are known to spoil a model, from its records or from a measurement on the CPU."""
    recorded = [record.unfit_precisions for record in _find_records(config) if record.unfit_precisions is not None]
    if recorded:
        return tuple(precision for precisions in recorded for precision in precisions)
    config_json = _read_config(config)
    is_trusted = _get_stored_dtype(config_json) == "bfloat16" or config_json.get("quantization_config")
    if is_trusted or not may_measure or has_score_head(config_json.get("architectures")):
        return ()

    from raylm.models.rounding import measure_model_files

    try:
        return measure_model_files(config.source) or ()
    except ModelError:  # such as an embedding model, or one that only vLLM can load
        return ()


def describe_model_type(config_json: Mapping[str, Any]) -> "PreTrainedConfig":
    """Returns a config with only the model's type, which also works for models that only vLLM can load."""
    from transformers import PreTrainedConfig

    hf_config = PreTrainedConfig()
    hf_config.model_type = (config_json.get("text_config") or {}).get("model_type") or config_json.get("model_type", "")
    return hf_config


def warn_if_harmful(model: str, dtype: str, *, revision: str | None = None) -> None:
    """Warns if a model's files have lost the fine-tuning update, or if the chosen `dtype` loses it or spoils the model.

    Args:
        dtype: `auto`, or a name in SHORT_NAMES.
    """
    record = find_record(model, revision)
    if record.kept_ratio is not None and record.kept_ratio < MIN_KEPT_RATIO:
        kept = format_percent(record.kept_ratio)
        message = "%s keeps only %s of the fine-tuning update. Export it again with export.dtype=auto."
        logger.warning(message, model, kept)
    precision = SHORT_NAMES.get(dtype, dtype)
    if precision in (record.unfit_precisions or ()):
        logger.warning("%s is too coarse for %s, and makes its answers worse. Set dtype=auto.", dtype, model)
    elif record.loses_change_in(precision):
        kept = format_percent(record.dtype_ratios[precision])
        logger.warning("%s keeps only %s of the fine-tuning update in %s. Set dtype=auto.", dtype, kept, model)


def _find_records(config: InferenceConfig) -> list[ExportRecord]:
    """Returns the records of a model and of its adapter, if it has one."""
    records = [find_record(config.model, config.revision)]
    return [*records, find_record(config.adapter)] if config.adapter else records


def _read_config(config: InferenceConfig) -> dict[str, Any]:
    return read_config_json(config.model, config.revision)


def _get_stored_dtype(config_json: Mapping[str, Any]) -> str | None:
    parts = (config_json, config_json.get("text_config") or {})
    return next((part[key] for part in parts for key in ("dtype", "torch_dtype") if part.get(key)), None)
