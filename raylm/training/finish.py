"""Exports the model of a run."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from raylm.config.load import load_config
from raylm.config.sections import ModelSection
from raylm.config.tree import TrainConfig
from raylm.data.templates.table import AUTO, chat_template, end_tokens
from raylm.data.tokenizer import load_tokenizer
from raylm.errors import CheckpointError, first_line
from raylm.files import write_whole
from raylm.models.adapters import base_of
from raylm.models.export import export_adapter, export_model, storage_dtype
from raylm.models.folder import as_folder
from raylm.models.load import load_for_sharding
from raylm.models.probe import Probe, log_probs_in_folder, log_probs_of, make_prompts
from raylm.models.shards import merged_tensors, unique_tensors
from raylm.runs.card import write_card
from raylm.runs.checkpoint import CheckpointMeta, find_checkpoint, newest_checkpoint, open_state, read_meta
from raylm.runs.metrics import read_events
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.training.callbacks.averages import averaged_weights, restore_averages, trained_weight
from raylm.training.identity import check_checkpoint
from raylm.training.job import WorkerJob
from raylm.training.module import LossModule
from raylm.training.prepare import prepare_model
from raylm.training.state import State, check_weights, restore_weights
from raylm.training.strategies.base import Strategy

logger = logging.getLogger(__name__)


def tokenizer_and_end(config: TrainConfig, tokenizer: Any = None) -> tuple[Any, list[str]]:
    """Returns the tokenizer with the chat template of the training, and the control tokens that end answers.

    tokenizer: the tokenizer of the model, if it is already loaded. Its chat template is replaced.
    """
    section = config.model
    tokenizer = tokenizer or load_tokenizer(
        as_folder(section.path, section.revision),
        revision=section.revision,
        trust_remote_code=section.trust_remote_code,
    )
    data = config.data
    if data.template != AUTO or data.template_kwargs:
        template = chat_template(data.template, tokenizer, section.path, data.template_kwargs)
        tokenizer.chat_template = template.jinja()
    return tokenizer, end_tokens(tokenizer, section.path)


@dataclass(frozen=True, slots=True)
class ExportResult:
    """Folders and step of an exported model. adapter_dir: None without LoRA. export_dir: None for a quantized base."""

    step: int
    export_dir: str | None
    adapter_dir: str | None


def export_run(run_dir: Path, step: int | str | None = None) -> ExportResult:
    """Exports a checkpoint of a run. It replaces the exported model. See `raylm.export`."""
    config, run = load_config(TrainConfig, run_dir / CONFIG_FILE), RunDir(run_dir)
    checkpoint = find_checkpoint(run.checkpoints, "last" if step is None else step)
    if step is None:
        checkpoint = _best_if_asked(config, run, checkpoint)
    check_checkpoint(checkpoint, config)
    return export_checkpoint(config, run, checkpoint)


def export_at_end(job: WorkerJob, strategy: Strategy) -> ExportResult:
    """Exports the checkpoint that `export.which` selects. Called on rank 0. Uses the weights in memory if they are the
    same and not sharded."""
    newest = newest_checkpoint(job.run.checkpoints) or job.start_from
    assert newest is not None, "a run ends with a checkpoint"
    checkpoint = _best_if_asked(job.config, job.run, newest)
    if checkpoint != newest or not strategy.has_full_weights or job.config.method.merges:
        return export_checkpoint(job.config, job.run, checkpoint)
    with averaged_weights(strategy, job.config):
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
        scores=config.objective.row.scores,
        rows=lambda shape: slice(None if needs_experts else 0),
        experts_folder=run.path if needs_experts else None,
    )
    model = prepare_model(base, config)
    trainable = LossModule(model).trainable()
    if not config.method.merges:
        check_weights({name: parameter.shape for name, parameter in trainable}, state)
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
    step = meta.step
    causal = base_of(model)
    weights = merged_tensors(model) if config.method.merges else _trained(causal, state or {}, config)
    is_scorer = config.objective.row.scores  # rounding to bf16 would change scores noticeably
    dtype = "fp32" if is_scorer and config.export.dtype == "auto" else config.export.dtype
    tokenizer, end_tokens = tokenizer_and_end(config)
    if getattr(causal.config, "quantization_config", None):
        export_adapter(model, tokenizer, run.adapter)
        write_card(config, run, run.adapter, meta)
        return ExportResult(step, None, str(run.adapter))
    try:
        if config.method.adapter:
            export_adapter(model, tokenizer, run.adapter)
            write_card(config, run, run.adapter, meta)
    finally:  # the merged model is written even if the adapter cannot be written
        stored_as = storage_dtype(dtype, config.model)
        export_model(causal, tokenizer, run.export, dtype=stored_as, end_tokens=end_tokens, weights=weights)
        write_whole(run.exported_step, str(step))
    write_card(config, run, run.export, meta)
    if not is_scorer:
        try:
            _write_probes(config, run, model, tokenizer, step)
        except Exception as error:  # not every model that can be trained can run on this machine's CPU
            logger.warning("`raylm verify` cannot check this export: %s", first_line(error))
    return ExportResult(step, str(run.export), str(run.adapter) if config.method.adapter else None)


def _write_probes(config: TrainConfig, run: RunDir, model: Any, tokenizer: Any, step: int) -> None:
    """Writes the log-probabilities that `raylm verify` compares."""
    prompts, started = make_prompts(tokenizer), read_events(run.path)[0]["time"]
    probe = Probe(prompts, [], log_probs_in_folder(config.model, prompts), str(run.path), started, step)
    exported = ModelSection(path=str(run.export), trust_remote_code=config.model.trust_remote_code)
    replace(probe, trained=log_probs_in_folder(exported, prompts)).write(run.export)
    if config.method.adapter:
        replace(probe, trained=log_probs_of(model, prompts)).write(run.adapter)


def _trained(causal: Any, state: State, config: TrainConfig) -> Iterator[tuple[str, Tensor]]:
    """Yields the weights of a model. Trained weights are read from the checkpoint."""
    for name, tensor in unique_tensors(causal):
        yield name, trained_weight(state, name, config) if f"model/{name}" in state else tensor
