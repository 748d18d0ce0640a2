"""Writes a model in a dtype that keeps its fine-tuning update, and reads the files back to check that.

Updates smaller than half the gap between bf16 values are rounded away, so a short or gentle run can lose most of its
update in the base model's dtype. All models here are memory-mapped, and compared on a sample of every weight.
"""

import copy
import logging
import re
import shutil
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError, first_line
from raylm.exporting.base_files import report_differences
from raylm.exporting.overflow import fits_in_fp16
from raylm.exporting.save import encode_sample_chat, export_model
from raylm.exporting.weight_change import Samples, measure_kept_fraction, sample_tensors
from raylm.models.files.export_record import MIN_KEPT_RATIO, ExportRecord
from raylm.models.files.weight_files import get_fp32_names
from raylm.models.files.writing import write_model_folder
from raylm.models.load import load_for_sharding
from raylm.models.lora.load import load_exact_weights, read_peft_config
from raylm.models.precision import overflows_in_fp16
from raylm.models.remote_code import reset_attention
from raylm.models.vision import accepts_images, write_image_options
from raylm.utils.display import details
from raylm.utils.dtypes import DTYPES
from raylm.utils.formatting import format_percent

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_ADAPTER_WEIGHT = re.compile(r"\.(lora_|trainable_tokens_delta|modules_to_save\.)")
"""Matches the names that PEFT gives to an adapter's weights."""


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """A trained model to export.

    Attributes:
        model: Has the configuration and the structure to write.
        weights: Yields the trained weights, see `write_model`.
        base: The base model's samples. Empty if it can't be loaded.
        record: Names the run, the step and the chat template.
    """

    model: "PreTrainedModel"
    weights: Callable[[], Iterable[tuple[str, Tensor]]]
    base: Samples
    record: ExportRecord
    trust_remote_code: bool = False


@dataclass(frozen=True, slots=True)
class WrittenModel:
    """The dtype of an export (bf16, fp16 or fp32), and the fraction of the fine-tuning update that it keeps."""

    dtype: str
    kept_ratio: float | None


def export_and_read_back(
    trained: TrainedModel,
    tokenizer: "PreTrainedTokenizerBase",
    target: Path,
    *,
    dtype: torch.dtype,
    may_widen: bool,
    setting: str,
    end_tokens: Sequence[str],
) -> WrittenModel:
    """Writes a model and its record. Logs the kept share of the fine-tuning update and how its tensors differ from
    the base model's.

    For the other arguments and for errors, see `export_model`. Also raises ModelError, and does not replace `target`,
    if Transformers cannot load the written files.

    Args:
        may_widen: Write the smallest wider dtype if `dtype` keeps less than MIN_KEPT_RATIO.
        setting: The option that selects the dtype, without its value, for messages.
    """
    requested = next(name for name, known in DTYPES.items() if known == dtype)
    samples = sample_tensors(trained.weights())
    fractions = _predict_fractions(trained, samples, requested)
    candidates = [requested]
    if may_widen:
        candidates = list(DTYPES)[list(DTYPES).index(requested) :]
    with write_model_folder(target) as scratch:  # the folder appears together with its record
        for name in candidates:
            if name != candidates[-1] and fractions.get(name, 1.0) < MIN_KEPT_RATIO:
                continue
            weights = trained.weights()
            export_model(trained.model, tokenizer, scratch, dtype=DTYPES[name], end_tokens=end_tokens, weights=weights)
            written = _load_written(trained, scratch, target)
            kept_ratio = _measure_written(trained, samples, written, target)
            if name != "fp32" and kept_ratio is not None and kept_ratio < MIN_KEPT_RATIO:
                fractions[name] = kept_ratio
            # The forward pass is only worth its time if this export, or an engine, would switch to fp16.
            prefers_fp16 = fractions.get("bf16", 1.0) < MIN_KEPT_RATIO <= fractions.get("fp16", 0.0)
            if prefers_fp16 and requested != "fp16" and not _runs_in_fp16(written, tokenizer, target):
                fractions["fp16"] = 0.0
            del written  # its mapped files would stay on the disk while the next ones are written
            if fractions.get(name, 1.0) >= MIN_KEPT_RATIO:
                break
        write_image_options(scratch, trained.record.image_processor)
        replace(trained.record, kept_ratio=kept_ratio, dtype_ratios=fractions).write(scratch)
    size = f"{sum(file.stat().st_size for file in target.glob('*.safetensors')) / 1e6:,.1f} MB"
    if name != requested:
        message = "%s was written in %s (%s), because %s would keep only %s. To get %s anyway, set %s%s."
        details.info(
            message, target, name, size, requested, _describe(fractions[requested]), requested, setting, requested
        )
    report_differences(trained.model, target)
    remedy = "" if name == "fp32" else f"Set {setting}auto for a type that keeps it."
    _log_kept_fraction(f"{target} ({name}, {size})", kept_ratio, remedy)
    return WrittenModel(name, kept_ratio)


def read_back_adapter(trained: "PreTrainedModel", base: "PreTrainedModel", folder: Path, name: str) -> None:
    """Raises ModelError if PEFT loads something other than the trained adapter from a folder.

    Args:
        trained: The model with the adapter's layers.
        base: The model without them.
        name: For messages.
    """
    from peft import get_peft_model

    differs = False
    with warn_if_unreadable(name), warnings.catch_warnings(action="ignore"):  # of tied layers and the base's path
        structure = copy.deepcopy(base, {id(weight): weight for weight in base.parameters()})
        peft_model = get_peft_model(structure, read_peft_config(folder))
        load_exact_weights(peft_model, folder)
        differs = not _has_same_adapter(peft_model.get_base_model(), trained)
    if differs:
        problem = "was not written, because it differs from the trained adapter when PEFT loads it."
        raise ModelError(name, problem, "Use the merged model.")


def load_memory_mapped(config: ModelConfig, scratch: Path | None, *, scores: bool = False) -> "PreTrainedModel":
    """Loads a memory-mapped model for the CPU.

    Args:
        scratch: Folder for temporary files with the fused experts. With None, the weights of experts are undefined.
        scores: Load a reward model.
    """
    config = reset_attention(config)
    return load_for_sharding(
        config,
        torch.device("cpu"),
        precision="fp32",
        scores=scores,
        rows=lambda shape: slice(None if scratch else 0),
        experts_folder=scratch,
    )


@contextmanager
def warn_if_unreadable(name: str | Path) -> Iterator[None]:
    """Downgrades errors in the block to warnings. Not every trainable model can run on this machine's CPU, and an
    unchecked export is better than none."""
    try:
        yield
    except Exception as error:
        logger.warning("%s cannot be compared with the trained weights: %s", name, first_line(error))


def _predict_fractions(trained: TrainedModel, samples: Samples, requested: str) -> dict[str, float]:
    """Predicts `ExportRecord.dtype_ratios`. `requested` is the user's dtype, or else the base model's."""
    fp32_names = get_fp32_names(trained.model)
    fractions = {}
    for dtype in ("bf16", "fp16"):
        rounded = {name: values if name in fp32_names else values.to(DTYPES[dtype]) for name, values in samples.items()}
        fraction = measure_kept_fraction(trained.base, samples, rounded)
        if fraction is None:
            return {}
        fractions[dtype] = fraction
    hf_config = trained.model.config
    # A vision tower can overflow too, and the sample chat doesn't reach it.
    if requested != "fp16" and (overflows_in_fp16(hf_config.to_dict()) or accepts_images(hf_config)):
        fractions["fp16"] = 0.0
    return fractions


def _load_written(trained: TrainedModel, folder: Path, target: Path) -> "PreTrainedModel | None":
    """Returns the model in `folder`, or None if it only loads without its experts."""
    config = ModelConfig(path=str(folder), trust_remote_code=trained.trust_remote_code)
    scores = not trained.model.can_generate()
    with warn_if_unreadable(target):
        return load_memory_mapped(config, folder.parent, scores=scores)
    _check_loadable(config, target, scores=scores)
    return None


def _measure_written(
    trained: TrainedModel, samples: Samples, written: "PreTrainedModel | None", target: Path
) -> float | None:
    if written is not None:
        with warn_if_unreadable(target):
            return measure_kept_fraction(trained.base, samples, sample_tensors(written.state_dict().items()))
    return None


def _runs_in_fp16(written: "PreTrainedModel | None", tokenizer: "PreTrainedTokenizerBase", target: Path) -> bool:
    """Returns False if the model overflows, or can't run here."""
    if written is not None:
        with warn_if_unreadable(target):
            return fits_in_fp16(written, encode_sample_chat(tokenizer))
    return False


def _check_loadable(config: ModelConfig, target: Path, *, scores: bool) -> None:
    """Raises ModelError if a written folder cannot be loaded even without its experts, which may not fit on the disk.

    The files are then moved next to `target`, because another program may be able to use them.
    """
    try:
        load_memory_mapped(config, None, scores=scores)
    except Exception as error:  # each class reads its own files
        kept = target.with_name(f"{target.name}.unreadable")
        shutil.rmtree(kept, ignore_errors=True)
        Path(config.path).rename(kept)
        problem = f"was not written, because Transformers cannot load the new files: {first_line(error)}"
        raise ModelError(str(target), problem, f"They are in {kept}.") from None


def _has_same_adapter(loaded: nn.Module, trained: nn.Module) -> bool:
    """Returns whether two models with the same base have equal adapters: the same layers, settings and weights."""

    def list_settings(model: nn.Module) -> list[object]:
        return [getattr(module, key, None) for module in model.modules() for key in ("scaling", "token_indices")]

    loaded_weights = dict(loaded.named_parameters())
    trained_weights = dict(trained.named_parameters())
    if loaded_weights.keys() != trained_weights.keys() or list_settings(loaded) != list_settings(trained):
        return False
    names = [name for name in trained_weights if _ADAPTER_WEIGHT.search(name)]
    return all(torch.equal(loaded_weights[name], trained_weights[name]) for name in names)


def _log_kept_fraction(name: str, kept_ratio: float | None, remedy: str) -> None:
    if kept_ratio is None:
        logger.warning("%s: cannot measure how much of the fine-tuning update is kept.", name)
    elif kept_ratio < MIN_KEPT_RATIO:
        logger.warning("%s", f"{name} keeps only {_describe(kept_ratio)}. {remedy}".strip())
    else:
        details.info("%s keeps %s.", name, _describe(kept_ratio))


def _describe(fraction: float) -> str:
    return f"{format_percent(fraction)} of the fine-tuning update"
