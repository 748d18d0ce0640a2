"""`raylm adapter merge`: merges an adapter into its base model, one weight at a time, as a run's export does."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from torch import Tensor

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.config.load import load_config
from raylm.config.shared import ModelConfig
from raylm.config.trainer import ExportConfig
from raylm.data.templates.resolve import find_end_tokens
from raylm.errors import ModelError, first_line
from raylm.exporting.read_back import TrainedModel, export_and_read_back, load_memory_mapped
from raylm.exporting.save import check_output_folder, check_savable, resolve_export_dtype
from raylm.exporting.shards import iterate_merged_tensors
from raylm.exporting.weight_change import sample_tensors
from raylm.models.files.export_record import find_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import fetch_adapter, locate_model
from raylm.models.files.weight_files import find_original_files
from raylm.models.load import load_model_config
from raylm.models.lora.apply import untie_adapted
from raylm.models.lora.base_model import check_adapter_base, check_named_base, sample_base
from raylm.models.lora.files import MERGEABLE_TYPES, changes_base_weights
from raylm.models.lora.load import attach_adapter, load_exact_weights, read_peft_config
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.outputs import stage_output
from raylm.runs.resolve import resolve_model
from raylm.storage.paths import AnyPath, to_location
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    from peft import PeftModel


@dataclass(frozen=True, slots=True)
class MergeResult(ReadableResult):
    """The merged model.

    Attributes:
        dtype: bf16, fp16 or fp32.
        kept_ratio: Fraction of the adapter's change that the files keep, from 0 to 1. None if it changes nothing.

    Example:
        print(raylm.merge_adapter("runs/mine/adapter", "merged").kept_ratio)
    """

    output: str
    base: str
    dtype: str
    kept_ratio: float | None


def check_merge(output: AnyPath, dtype: str) -> None:
    """Raises RaylmError if the output is occupied or the type is unknown."""
    check_output_folder(output)
    load_config(ExportConfig, {"dtype": dtype})


def run_merge(location: str | Path, output: AnyPath, base: str | None, dtype: str = "auto") -> MergeResult:
    """Merges an adapter and saves the model, using the adapter's tokenizer if it has one.

    Args:
        location: The adapter's folder or URI, or its run.
        base: The base model. Default: the model that the adapter names. That model is loaded at the adapter's
            `revision`.
        dtype: As `export.dtype`.

    Raises:
        RaylmError: The adapter can't be merged or saved.
    """
    check_merge(output, dtype)
    with stage_output(output) as folder:
        result = _merge(location, folder, base, dtype)
    return replace(result, output=to_location(output))


def _merge(location: str | Path, output: Path, base: str | None, dtype: str) -> MergeResult:
    source = resolve_model(os.fspath(location), for_publishing=True)
    location = source.adapter or source.name
    adapter = fetch_adapter(location)
    peft_config = read_peft_config(adapter)
    if peft_config.peft_type not in MERGEABLE_TYPES:
        problem = f"is of type {peft_config.peft_type.value}, which raylm can't merge."
        raise ModelError(str(adapter), problem, "Use PEFT to run or merge it.")
    if getattr(peft_config, "layer_replication", None):
        raise ModelError(str(adapter), "replicates layers, which share their weights.", "Run it with PEFT.")
    named_base = source.base or peft_config.base_model_name_or_path
    if named_base and not base:
        check_named_base(location, named_base, "Pass that model with --base.")
    base = resolve_model(base).require_weights() if base else named_base
    if not base:
        raise ModelError(str(adapter), "does not name its base model.", "Pass it with --base.")
    revision = peft_config.revision if base == peft_config.base_model_name_or_path else None
    revision = resolve_commit(base, revision)
    record = find_record(adapter)
    base_config = record.configure_base(ModelConfig(path=base, revision=revision))
    if getattr(load_model_config(base_config), "quantization_config", None) is not None:
        raise ModelError(
            base, "is quantized, so an adapter cannot be merged into it.", "Pass the original model with --base."
        )
    has_tokenizer = (adapter / "tokenizer_config.json").is_file()  # plain PEFT saves none
    tokenizer = load_tokenizer(str(adapter) if has_tokenizer else locate_model(base), revision=revision)
    check_savable(str(adapter), tokenizer.save_pretrained)
    ends = find_end_tokens(tokenizer, str(adapter))
    find_original_files(base_config, download=True)
    check_adapter_base(adapter, sample_base(base, revision), location)
    is_reward_model = peft_config.task_type == "SEQ_CLS"
    output.parent.mkdir(parents=True, exist_ok=True)
    model = load_memory_mapped(base_config, output.parent, scores=is_reward_model)
    base_samples = sample_tensors(model.state_dict().items())
    if changes_base_weights(getattr(peft_config, "init_lora_weights", None)):
        model.float()  # PEFT stores the result in the base's dtype
    peft_model = attach_adapter(model, adapter, tokenizer if has_tokenizer else None)
    load_exact_weights(peft_model, adapter)
    untie_adapted(model)
    record = record.add_template(tokenizer)
    written = export_and_read_back(
        TrainedModel(model, partial(_iterate_weights, peft_model, adapter), base_samples, record),
        tokenizer,
        output,
        dtype=resolve_export_dtype(dtype, base_config, scores=is_reward_model),
        may_widen=dtype == "auto",
        setting="--dtype=",
        end_tokens=ends,
    )
    exclude_from_uploads(output)
    return MergeResult(str(output), base, written.dtype, written.kept_ratio)


def _iterate_weights(peft_model: "PeftModel", adapter: Path) -> Iterator[tuple[str, Tensor]]:
    try:
        yield from iterate_merged_tensors(peft_model)
    except (RuntimeError, ValueError) as error:  # NotImplementedError is a RuntimeError
        raise ModelError(str(adapter), f"cannot be merged: {first_line(error)}", "Run it with PEFT.") from None
