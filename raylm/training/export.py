"""Exports the model of a run."""

import logging
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.config.trainer import ExportConfig
from raylm.data.templates.resolve import AUTO, build_prompt_renderer, find_end_tokens, load_chat_template
from raylm.errors import CheckpointError, ModelError
from raylm.models.export.log_probs import compute_probe_log_probs, record_peaks, replace_weights
from raylm.models.export.probe import Probe, add_tokenizer_encodings, make_probe_prompts
from raylm.models.export.read_back import (
    TrainedModel,
    attach_adapter,
    export_and_read_back,
    load_memory_mapped,
    read_back_adapter,
    warn_if_unreadable,
)
from raylm.models.export.save import export_adapter, resolve_export_dtype
from raylm.models.export.shards import iterate_merged_tensors, iterate_unique_tensors
from raylm.models.folder import resolve_model_folder, write_model_folder
from raylm.models.load import load_for_sharding, read_stored_dtype
from raylm.models.nf4 import replace_with_nf4_linears
from raylm.models.prepare import prepare_model
from raylm.models.structure import unwrap_model
from raylm.models.tokenizer import load_tokenizer
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, find_newest_checkpoint, open_state, read_meta
from raylm.runs.checkpoints.state import State, check_weight_shapes, restore_weights
from raylm.runs.metrics import read_events
from raylm.runs.reports.model_card import write_model_card
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.training.callbacks.ema import read_trained_weight, restore_averages, use_averaged_weights
from raylm.training.fingerprint import check_checkpoint
from raylm.training.job import WorkerJob
from raylm.training.strategies.base import Strategy
from raylm.utils.files import write_atomically

logger = logging.getLogger(__name__)


def prepare_export_tokenizer(config: TrainConfig, tokenizer: Any = None) -> tuple[Any, list[str]]:
    """Returns the tokenizer with the chat template of the training, and the control tokens that end answers.

    tokenizer: the tokenizer of the model, if it is already loaded. Its chat template is replaced.
    """
    section = config.model
    tokenizer = tokenizer or load_tokenizer(
        resolve_model_folder(section.path, section.revision),
        revision=section.revision,
        trust_remote_code=section.trust_remote_code,
    )
    data = config.data
    if data.template != AUTO or data.chat_template_kwargs:
        template = load_chat_template(data.template, tokenizer, section.path, data.chat_template_kwargs)
        tokenizer.chat_template = template.jinja()
    return tokenizer, find_end_tokens(tokenizer, section.path)


@dataclass(frozen=True, slots=True)
class ExportResult:
    """Folders and step of an exported model. adapter_dir: None without LoRA. export_dir: None for a quantized base.

    dtype: of the weights in `export_dir`: bf16, fp16 or fp32. kept_ratio: share of the training's change that the
    written files keep, from 0 to 1; None if it cannot be measured.
    """

    step: int
    export_dir: str | None
    adapter_dir: str | None
    dtype: str | None
    kept_ratio: float | None


def export_run(run_dir: Path, step: int | str | None = None, dtype: str | None = None) -> ExportResult:
    """Exports a checkpoint of a run. It replaces the exported model. See `raylm.export`."""
    config = load_config(TrainConfig, run_dir / CONFIG_FILE)
    run = RunDir(run_dir)
    if dtype is not None:
        config = config.model_copy(
            update={"export": load_config(ExportConfig, {**dict(config.export), "dtype": dtype})}
        )
    checkpoint = find_checkpoint(run.checkpoints, "last" if step is None else step)
    if step is None:
        checkpoint = _best_if_asked(config, run, checkpoint)
    check_checkpoint(checkpoint, config)
    return export_checkpoint(config, run, checkpoint)


def export_at_end(job: WorkerJob, strategy: Strategy) -> ExportResult:
    """Exports the checkpoint that `export.which` selects. Called on rank 0. Uses the weights in memory if they are the
    same and not sharded."""
    newest = find_newest_checkpoint(job.run.checkpoints) or job.start_from
    assert newest is not None, "a run ends with a checkpoint"
    checkpoint = _best_if_asked(job.config, job.run, newest)
    if checkpoint != newest or not strategy.has_full_weights or job.config.method.merges:
        return export_checkpoint(job.config, job.run, checkpoint)
    with use_averaged_weights(strategy, job.config):
        return export(job.config, job.run, strategy.module.model, read_meta(checkpoint))


def _best_if_asked(config: TrainConfig, run: RunDir, last: Path) -> Path:
    """Returns the checkpoint that `export.which` selects, or the last one if no evaluation loss was finite."""
    if config.exports_best:
        try:
            return find_checkpoint(run.checkpoints, "best")
        except CheckpointError as error:
            logger.warning("Exporting the last checkpoint instead of the best one: %s", error)
    return last


def export_checkpoint(config: TrainConfig, run: RunDir, checkpoint: Path) -> ExportResult:
    """Writes the model of a checkpoint, and its adapter if the method has one.

    The base model is memory-mapped. Weights are read, merged and written one decoder block at a time, so the full model
    is never in memory.
    """
    meta = read_meta(checkpoint)
    state = open_state(checkpoint, meta)
    section = config.model.model_copy(update={"attention": "auto"})  # the setting of the run may need a GPU
    needs_experts = config.method.merges or bool(config.training.freeze)  # else the checkpoint has all of them
    base = load_for_sharding(
        section,
        torch.device("cpu"),
        precision="fp32",
        scores=config.objective.spec.scores,
        rows=lambda shape: slice(None if needs_experts else 0),
        experts_folder=run.path if needs_experts else None,
    )
    model = prepare_model(base, config)
    trainable = LossModule(model).named_trainable_parameters()
    if not config.method.merges:
        check_weight_shapes({name: parameter.shape for name, parameter in trainable}, state)
        return export(config, run, model, meta, state=state)
    for _, parameter in trainable:
        parameter.data = parameter.data.float()  # modules_to_save has the data type of the base
    restore_weights(trainable, state)
    restore_averages(trainable, state, config)
    return export(config, run, model, meta)


def export(
    config: TrainConfig, run: RunDir, model: Any, meta: CheckpointMeta, *, state: State | None = None
) -> ExportResult:
    """Writes a model, and its adapter if the method has one. meta: describes its weights. state: checkpoint with
    weights that replace those of the model."""
    is_quantized = bool(getattr(unwrap_model(model).config, "quantization_config", None))
    tokenizer, find_end_tokens = prepare_export_tokenizer(config)
    base = None
    with warn_if_unreadable("the exported model"):
        _check_disk_space(config, run, model)
        base = load_memory_mapped(config.model, run.path, scores=config.objective.spec.scores)
    if is_quantized and base is not None:
        for loaded in (model, base):
            replace_with_nf4_linears(loaded, torch.device("cpu"), compute_dtype=torch.float32)
    trained = _measure_trainer(config, model, base, state or {}, tokenizer)
    events = read_events(run.path)
    started = events[0]["time"] if events else 0.0
    probe = replace(trained.probe, run=run.path.name, started=started, step=meta.step, is_quantized=is_quantized)
    if is_quantized:
        share = _export_adapter(config, run, model, meta, tokenizer, probe, base)
        return ExportResult(meta.step, None, str(run.adapter), None, share)
    try:
        if config.method.adapter:
            _export_adapter(config, run, model, meta, tokenizer, probe, base)
    finally:  # the merged model is written even if the adapter cannot be written
        written = export_and_read_back(
            replace(trained, probe=probe),
            tokenizer,
            run.export,
            dtype=resolve_export_dtype(config.export.dtype, config.model, scores=config.objective.spec.scores),
            may_widen=config.export.dtype == "auto",
            setting="export.dtype=",
            end_tokens=find_end_tokens,
        )
        write_atomically(run.exported_step, str(meta.step))
    write_model_card(config, run, run.export, meta)
    adapter_dir = str(run.adapter) if config.method.adapter else None
    return ExportResult(meta.step, str(run.export), adapter_dir, written.dtype, written.kept_ratio)


def _check_disk_space(config: TrainConfig, run: RunDir, model: Any) -> None:
    """Raises ModelError if the temporary files with the experts of the base would leave no room for the export."""
    num_in_experts = sum(weight.numel() for weight in model.parameters() if weight.ndim == 3)
    num_weights = sum(weight.numel() for weight in model.parameters())
    num_bytes = (num_in_experts + num_weights) * read_stored_dtype(config.model).itemsize
    if num_in_experts and shutil.disk_usage(run.path).free < num_bytes:
        problem = f"has less than the {num_bytes / 1e9:,.1f} GB of free space for a copy of the experts and the export."
        raise ModelError(str(run.path), problem, "Make room, and run raylm export.")


def _export_adapter(
    config: TrainConfig, run: RunDir, model: Any, meta: CheckpointMeta, tokenizer: Any, probe: Probe, base: Any
) -> float | None:
    """Writes the adapter, and returns the share of the training's change that it keeps."""
    with write_model_folder(run.adapter) as scratch:  # a server must not see it without its verify.json
        export_adapter(model, tokenizer, scratch)
        share = read_back_adapter(probe, base, scratch, str(run.adapter))
    write_model_card(config, run, run.adapter, meta)
    return share


def _measure_trainer(config: TrainConfig, model: Any, base: Any, state: State, tokenizer: Any) -> TrainedModel:
    """Computes the log-probabilities of the trained weights and of the base, without the code that merges and writes.

    Adapters run as in training. Other weights, from the checkpoint or from any device, run in the memory-mapped base.
    base: None if it cannot be loaded. Nothing is measured then.
    """
    causal = unwrap_model(model)
    in_memory = dict(iterate_unique_tensors(causal))

    def read_weight(name: str) -> Tensor:
        return read_trained_weight(state, name, config) if f"model/{name}" in state else in_memory[name]

    def weights() -> Iterator[tuple[str, Tensor]]:
        return (
            iterate_merged_tensors(model) if config.method.merges else ((name, read_weight(name)) for name in in_memory)
        )

    probe = Probe([], [], [])
    peaks = [0.0]
    if base is not None and not config.objective.spec.scores:
        with warn_if_unreadable("the exported model"):
            prompts = make_probe_prompts(tokenizer)
            if config.method.merges:
                trained = compute_probe_log_probs(model, prompts, record_peaks(model, peaks))
            else:
                trained = compute_probe_log_probs(
                    base, prompts, replace_weights(base, read_weight), record_peaks(base, peaks)
                )
            continued = config.lora_or_default.adapter if config.method.adapter else None
            start = (
                compute_probe_log_probs(attach_adapter(base, Path(continued).expanduser()), prompts)
                if continued
                else []
            )
            probe = Probe(prompts, trained, compute_probe_log_probs(base, prompts), start)
            render = build_prompt_renderer(tokenizer, config.data.chat_template_kwargs)
            probe = add_tokenizer_encodings(probe, tokenizer, render, causal.config.get_text_config().vocab_size)
    base_weights = {} if base is None else base.state_dict()
    return TrainedModel(causal, weights, base_weights, probe, max(peaks), config.model.trust_remote_code)
