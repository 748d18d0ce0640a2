"""`raylm adapter merge`: merges an adapter into its base model."""

import math
import os
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.config.load import load_config
from raylm.config.shared import ModelConfig
from raylm.config.trainer import ExportConfig
from raylm.data.templates.resolve import build_prompt_renderer, find_end_tokens
from raylm.errors import ModelError
from raylm.models.export.comparison import compare_with_files
from raylm.models.export.log_probs import compute_probe_log_probs, record_peaks
from raylm.models.export.probe import Probe, add_tokenizer_encodings, make_probe_prompts, read_probe
from raylm.models.export.read_back import TrainedModel, export_and_read_back, load_memory_mapped, warn_if_unreadable
from raylm.models.export.save import check_output_folder, check_savable, resolve_export_dtype
from raylm.models.export.shards import iterate_unique_tensors
from raylm.models.files.download import fetch_adapter
from raylm.models.files.folder import resolve_model_folder
from raylm.models.files.weight_files import find_original_files
from raylm.models.load import load_model_config
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.load import compute_sample_logits, load_base_with_adapter, merge_and_verify, read_peft_config
from raylm.models.structure import unwrap_model
from raylm.models.tokenizer import load_tokenizer
from raylm.runs.resolve import resolve_model
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True, slots=True)
class MergeResult(ReadableResult):
    """The merged model.

    Attributes:
        logit_difference: Largest logit difference between the saved model and the base model with its adapter.
        dtype: bf16, fp16 or fp32.
        kept_ratio: Fraction of the adapter's change that the files keep, from 0 to 1. None if it changes nothing.

    Example:
        print(raylm.merge_adapter("runs/mine/adapter", "merged").kept_ratio)
    """

    output: str
    base: str
    logit_difference: float
    dtype: str
    kept_ratio: float | None


def run_merge(location: str | Path, output: Path, base: str | None, dtype: str = "auto") -> MergeResult:
    """Merges an adapter and saves the model, using the adapter's tokenizer if it has one.

    Args:
        location: The adapter's folder or URI, or its run.
        base: The base model. Default: the model that the adapter names. That model is loaded at the adapter's
            `revision`.
        dtype: As `export.dtype`.

    Raises:
        RaylmError: The adapter can't be merged or saved, or merging changes the logits.
    """
    check_output_folder(output)
    load_config(ExportConfig, {"dtype": dtype})
    source = resolve_model(os.fspath(location), for_publishing=True)
    location = source.adapter or source.name
    adapter = fetch_adapter(location)
    peft_config = read_peft_config(adapter)
    base = resolve_model(base).require_weights() if base else source.base or peft_config.base_model_name_or_path
    if not base:
        raise ModelError(str(adapter), "does not name its base model.", "Pass it with --base.")
    revision = peft_config.revision if base == peft_config.base_model_name_or_path else None
    base_config = ModelConfig(path=base, revision=revision, attention="eager")  # the prompts of the probe are padded
    if getattr(load_model_config(base_config), "quantization_config", None) is not None:
        raise ModelError(
            base, "is quantized, so an adapter cannot be merged into it.", "Pass the original model with --base."
        )
    has_tokenizer = (adapter / "tokenizer_config.json").is_file()  # plain PEFT saves none
    tokenizer = load_tokenizer(str(adapter) if has_tokenizer else resolve_model_folder(base), revision=revision)
    check_savable(str(adapter), tokenizer.save_pretrained)
    ends = find_end_tokens(tokenizer, str(adapter))
    find_original_files(base_config, download=True)
    check_adapter_base(adapter, sample_base(base, revision), location)
    peft_model = load_base_with_adapter(base_config, adapter, tokenizer if has_tokenizer else None)
    is_reward_model = not unwrap_model(peft_model).can_generate()
    probe = Probe([], [], [])
    peaks = [0.0]
    if not is_reward_model:
        with warn_if_unreadable(output):
            probe = _measure_adapter(peft_model, adapter, tokenizer, peaks)
            vocab_size = unwrap_model(peft_model).config.get_text_config().vocab_size
            probe = add_tokenizer_encodings(probe, tokenizer, build_prompt_renderer(tokenizer), vocab_size)
    expected = compute_sample_logits(peft_model)
    model = merge_and_verify(peft_model, str(adapter))
    output.parent.mkdir(parents=True, exist_ok=True)
    base_weights = load_memory_mapped(base_config, output.parent, scores=is_reward_model).state_dict()
    peak = max(peaks) if probe.prompts else math.inf
    written = export_and_read_back(
        TrainedModel(model, partial(iterate_unique_tensors, model), base_weights, probe, lambda: peak),
        tokenizer,
        output,
        dtype=resolve_export_dtype(dtype, base_config, scores=is_reward_model),
        may_widen=dtype == "auto",
        setting="--dtype=",
        end_tokens=ends,
    )
    exclude_from_uploads(output)
    merged = load_memory_mapped(ModelConfig(path=str(output)), output.parent, scores=is_reward_model)
    difference = float((compute_sample_logits(merged) - expected).abs().max())
    return MergeResult(str(output), base, difference, written.dtype, written.kept_ratio)


def _measure_adapter(
    peft_model: "PeftModel", folder: Path, tokenizer: "PreTrainedTokenizerBase", peaks: list[float]
) -> Probe:
    """Returns the log-probabilities of base and adapter before they are merged.

    Args:
        peaks: See `record_peaks`.
    """
    saved = read_probe(folder)
    origin = saved.keep_origin() if saved else Probe([], [], [])
    if saved and saved.explain_unusable():
        saved = None
    prompts = saved.prompts if saved else make_probe_prompts(tokenizer)
    trained = compute_probe_log_probs(peft_model, prompts, record_peaks(peft_model, peaks))
    if saved and compare_with_files(saved, trained, saved.trained, is_fp32=True).verdict == "yes":
        return replace(saved, written=[], kept_ratio=None)
    with peft_model.disable_adapter():
        return replace(origin, prompts=prompts, trained=trained, base=compute_probe_log_probs(peft_model, prompts))
