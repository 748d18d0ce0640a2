"""Applies `choose_precision` to an engine's settings, for every command and backend.

Without a record, a model that's stored in bf16 is trusted to run in it. On a GPU, one that's stored in fp16 keeps that,
which costs nothing. On a CPU, the alternative is fp32, so the model is measured first.

vLLM can't run every model in fp32: see fp32_support.py.
"""

import logging
from collections.abc import Collection, Sequence

from raylm.config.inference import InferenceConfig
from raylm.errors import ModelError
from raylm.models.files.export_record import MIN_KEPT_RATIO, find_record
from raylm.models.files.opened import ModelFiles, open_model
from raylm.utils.formatting import format_percent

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
        may_measure: Whether this machine may download and run a model that has no record.
    """
    from raylm.models.precision import choose_precision  # imports PyTorch

    if configs[-1].dtype != "auto":
        return SHORT_NAMES[configs[-1].dtype]
    models = [files for config in configs for files in _open_files(config)]
    precision = choose_precision(
        "auto", models, has_bf16=has_bf16, has_fp16=on_gpu, unfit=unfit, keep_update=keep_update, keep_fp16=True
    )
    if precision != "bf16" or on_gpu or not may_measure:
        return precision
    return "fp32" if any("bf16" in find_unfit_precisions(config, may_measure=True) for config in configs) else "bf16"


def find_unfit_precisions(config: InferenceConfig, *, may_measure: bool) -> tuple[str, ...]:
    """Returns the precisions that are known to spoil a model, from its records or from a measurement on the CPU."""
    model, *adapters = _open_files(config)
    recorded = [find_record(files.fetch()).unfit_precisions for files in (model, *adapters)]
    if any(precisions is not None for precisions in recorded):
        return tuple(precision for precisions in recorded for precision in precisions or ())
    is_trusted = model.stored_dtype == "bfloat16" or model.config.get("quantization_config")
    if is_trusted or not may_measure or model.has_score_head:
        return ()

    from raylm.models.rounding import measure_model_files

    try:
        return measure_model_files(config.source) or ()
    except ModelError:  # such as an embedding model, or one that only vLLM can load
        return ()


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


def _open_files(config: InferenceConfig) -> list[ModelFiles]:
    """Returns a model and its adapter, if it has one."""
    return [open_model(path, config.revision) for path in (config.model, config.adapter) if path]
