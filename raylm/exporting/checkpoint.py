"""Exports a run's model in Transformers format, and its adapter in PEFT format.

Every export is made from a checkpoint, on the CPU. `export_checkpoint` writes the files, and reads them back to compare
them with the trained weights (read_back.py). Runs, sweeps and `raylm export` call it through
training/launch/export_task.py.
"""

import logging
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.config.train import TrainConfig
from raylm.data.templates.final_space import trim_generation_prompt
from raylm.data.templates.resolve import AUTO, find_end_tokens, get_default_template, load_chat_template
from raylm.data.tokenization.source import locate_tokenizer
from raylm.errors import CheckpointError, ModelError
from raylm.exporting.read_back import (
    TrainedModel,
    export_and_read_back,
    load_memory_mapped,
    read_back_adapter,
    warn_if_unreadable,
)
from raylm.exporting.save import export_adapter, resolve_export_dtype
from raylm.exporting.shards import iterate_merged_tensors, iterate_unique_tensors
from raylm.exporting.weight_change import sample_tensors
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from raylm.models.files.writing import write_model_folder
from raylm.models.load import load_for_sharding, read_stored_dtype
from raylm.models.prepare import prepare_model
from raylm.models.remote_code import reset_attention
from raylm.models.structure import unwrap_model
from raylm.models.vision import write_image_options
from raylm.objectives.module import LossModule
from raylm.reports.model_card import write_model_card
from raylm.runs.attempts import find_first_comparable_step
from raylm.runs.checkpoints.averages import WEIGHT_KINDS, read_trained_weight
from raylm.runs.checkpoints.layout import (
    CheckpointMeta,
    find_checkpoint,
    find_newest_step,
    format_checkpoint_name,
    format_export_command,
    list_checkpoints,
    read_meta,
    select_best_checkpoint,
)
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import State, check_weight_shapes
from raylm.runs.events import ExportProgress, Send, read_start_time
from raylm.runs.fingerprint import fingerprint_export_inputs
from raylm.runs.metrics import read_metrics
from raylm.runs.recording import dump_used_settings
from raylm.runs.run_dir import OTHER_TOOLS_FILE, RunDir
from raylm.runs.storage import store_model
from raylm.runs.untrusted import check_locations, replace_model_trust
from raylm.storage.locks import work_folder
from raylm.storage.paths import AnyPath
from raylm.utils.display import ReadableResult

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

logger = logging.getLogger(__name__)

_NUM_ROUNDS = 2
"""Trips through the weights: one to sample them, and one to write them."""


def prepare_export_tokenizer(
    config: TrainConfig, tokenizer: "PreTrainedTokenizerBase | None" = None, *, uses_fallback: bool = False
) -> "tuple[PreTrainedTokenizerBase, list[str]]":
    """Returns the tokenizer with the training chat template, and the control tokens that end assistant turns.

    Args:
        tokenizer: The tokenizer of the model, if it is already loaded. Its chat template is replaced.
        uses_fallback: See `Attempt.uses_fallback_template`.
    """
    model_config = config.model
    tokenizer = tokenizer or locate_tokenizer(model_config).load()
    data = config.data
    has_new_defaults = tokenizer.chat_template and (data.chat_template_kwargs or data.system)
    own_template = get_default_template(tokenizer)
    ends_in_space = trim_generation_prompt(own_template) != own_template
    if data.template != AUTO or uses_fallback or has_new_defaults or ends_in_space:
        template = load_chat_template(
            data.template, tokenizer, model_config.path, data.chat_template_kwargs, data.fallback_template
        )
        tokenizer.chat_template = template.export(data.system)
    return tokenizer, find_end_tokens(tokenizer, model_config.path)


def record_settings(config: TrainConfig, aliases: Sequence[Mapping[str, str]]) -> ExportRecord:
    """Returns a record with the settings that a run's model needs, given `Attempt.aliases`."""
    datasets = zip(config.data.train, aliases or repeat({}), strict=False)
    return ExportRecord(
        **config.data.model_dump(include={"date", "fallback_template", "role_map", "allow_special_tokens"}),
        template_setting=config.data.template,
        layouts=tuple(DatasetLayout(source.format, source.columns, dict(guessed)) for source, guessed in datasets),
        wants_chat=config.data.template != AUTO or bool(config.data.system),
        objective=config.objective.name,
        is_online=config.objective.is_online,
        has_rewards=bool(config.objective.is_online and config.rollout and config.rollout.reward_names),
        max_tokens=config.rollout.completion_tokens if config.rollout else None,
        rope=config.model.rope,
        image_processor=config.model.image_processor,
    )


@dataclass(frozen=True, slots=True)
class ExportResult(ReadableResult):
    """The result of `raylm.export`.

    Example:
        print(raylm.export("runs/mine", 100).export_dir)
    """

    step: int
    """Step of the exported checkpoint."""
    export_dir: str
    """Folder or URI of the model."""
    adapter_dir: str | None
    """Folder or URI of the adapter. None without LoRA, or with `output`."""
    dtype: str
    """Data type of the weights in `export_dir`: bf16, fp16 or fp32."""
    kept_ratio: float | None
    """Fraction of the fine-tuning update preserved in the export, from 0 to 1. None if it can't be measured."""


def read_export_source(
    run: RunDir, step: int | str | None, *, trust_remote_code: bool, named: object = ()
) -> tuple[TrainConfig, AnyPath]:
    """Returns a run's stored settings and the checkpoint of `step`, by default the one that `export.which` selects.

    Args:
        named: See `check_locations`.

    Raises:
        RaylmError: There is no such checkpoint, or the model needs code or storage that the caller doesn't trust.
    """
    config = run.read_settings()
    check_locations(run.store, config.model, config.lora, named=named)
    checkpoint = select_checkpoint(config, run) if step is None else None
    checkpoint = checkpoint or find_checkpoint(run.checkpoints, "last" if step is None else step)
    return replace_model_trust(config, run, "export", trust_remote_code=trust_remote_code), checkpoint


def select_checkpoint(config: TrainConfig, run: RunDir) -> AnyPath | None:
    """Returns the checkpoint that `export.which` selects, or None if the run has none."""
    metas = [read_meta(path) for path in list_checkpoints(run.checkpoints)]
    if not metas:
        return None
    best = select_best_checkpoint(metas) if config.exports_best else None
    if config.exports_best and best is None:
        logger.warning("Exporting the last checkpoint instead of the best one: none has a finite checkpoint.metric.")
    if best:
        warn_about_unsaved_best(config, run, best)
    return run.checkpoints / format_checkpoint_name((best or metas[-1]).step)


def warn_about_unsaved_best(config: TrainConfig, run: RunDir, best: CheckpointMeta) -> None:
    """Warns if a step beat the best checkpoint. That can happen with `keep_best=false`, or at a preemption."""
    assert best.score is not None
    first_step = max(1, find_first_comparable_step(best.attempts))
    better_scores = {}
    for line in read_metrics(run.path):
        score = config.checkpoint.compute_score(line)
        if score is not None and score < best.score and line["step"] >= first_step:
            better_scores[line["step"]] = score
    if better_scores:
        logger.warning(
            "Exporting step %d. Step %d had a better %s, but wasn't kept as the best checkpoint. "
            "To keep every improvement, start a new run with export.which=best.",
            best.step,
            min(better_scores, key=better_scores.__getitem__),
            config.checkpoint.metric,
        )


def export_checkpoint(
    config: TrainConfig,
    run: RunDir,
    checkpoint: AnyPath,
    output: Path | None = None,
    *,
    send: Send = lambda event: None,
) -> ExportResult:
    """Writes the model of a checkpoint, and its adapter if the method has one.

    The base model is memory-mapped. Weights are read, merged and written one decoder block at a time, so the full model
    is never in memory. That takes several passes, so weights in object storage are downloaded to the local disk first.

    Args:
        output: Gets only the model, and the run's own export and adapter stay as they are.
        send: Gets the progress.
    """
    work_dir = output.parent if output else run.path
    work_dir.mkdir(parents=True, exist_ok=True)
    meta = read_meta(checkpoint)
    state = SavedState(checkpoint, meta)
    download_bytes = state.count_download_bytes(WEIGHT_KINDS)
    model_config = reset_attention(config.model)
    needs_experts = config.method.merges or bool(config.training.freeze)  # else the checkpoint has all of them
    base = load_for_sharding(
        model_config,
        torch.device("cpu"),
        precision="fp32",
        scores=config.objective.spec.scores,
        rows=lambda shape: slice(None if needs_experts else 0),
        experts_folder=work_dir if needs_experts else None,
    )
    # A local adapter is written first, and is useful without the merged model.
    if output or run.uri or not config.method.adapter:
        _check_disk_space(config, run, base, download_bytes, step=meta.step, output=output)
    model = prepare_model(base, config)
    _check_unchanged(config, model, checkpoint, meta)
    trainable = LossModule(model).named_trainable_parameters()
    check_weight_shapes({name: parameter.shape for name, parameter in trainable}, state)
    with work_folder(work_dir / "weights") as folder:
        state.fetch(WEIGHT_KINDS, folder)
        if not config.method.merges:
            return _export_model(config, run, model, meta, state, output, _Progress(send))
        for name, parameter in trainable:
            parameter.data = read_trained_weight(state, name, config).to(torch.float32, copy=True)
    return _export_model(config, run, model, meta, {}, output, _Progress(send))


def _check_disk_space(
    config: TrainConfig, run: RunDir, model: nn.Module, temporary_bytes: int, *, step: int, output: Path | None
) -> None:
    """Raises ModelError if the exported model and temporary files of this size don't fit on the local disk."""
    dtype = resolve_export_dtype(config.export.dtype, config.model, scores=config.objective.spec.scores)
    num_bytes = temporary_bytes + sum(weight.numel() for weight in model.parameters()) * dtype.itemsize
    free_bytes = shutil.disk_usage(output.parent if output else run.path).free
    if free_bytes < num_bytes:
        problem = f"has {free_bytes / 1e6:,.1f} MB of free space, but the export needs {num_bytes / 1e6:,.1f} MB."
        if temporary_bytes:
            problem += f" That includes {temporary_bytes / 1e6:,.1f} MB of temporary files."
        if output:
            remedy = "Free up disk space, or choose an output on a larger disk. For a URI, point HF_HOME to one."
            raise ModelError(str(output.parent), problem, remedy)
        action = "free up disk space or point that node's HF_HOME to a larger disk" if run.uri else "free up disk space"
        remedy = f"The checkpoint is complete: {action}, then run `{format_export_command(run.store, step)}`."
        raise ModelError(str(run.path), problem, remedy)


def _check_unchanged(config: TrainConfig, model: nn.Module, checkpoint: AnyPath, meta: CheckpointMeta) -> None:
    """Raises CheckpointError if a setting, or a file that ends up in the export, has changed since training."""
    has_base_weights = not all(parameter.requires_grad for parameter in model.parameters())
    inputs = fingerprint_export_inputs(config, with_weights=has_base_weights)
    for attempt in meta.attempts[-1:]:
        # Inputs that the export doesn't read count as unchanged, wherever they are now.
        if changes := attempt.compare(dump_used_settings(config), {**attempt.fingerprint, **inputs}):
            remedy = "The checkpoint is complete: undo these changes, then run `raylm export`."
            raise CheckpointError(str(checkpoint), f"can't be exported: {'; '.join(changes)}.", remedy)


class _Progress:
    """Sends an export's progress whenever it has grown by 2%."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._num_rounds = 0.0
        self._percent = 0

    def advance(self, fraction: float) -> None:
        """Adds a fraction of a round."""
        self._num_rounds += fraction
        percent = min(100, 2 * round(50 * self._num_rounds / _NUM_ROUNDS))
        if percent > self._percent:
            self._percent = percent
            self._send(ExportProgress(percent))


def _export_model(
    config: TrainConfig,
    run: RunDir,
    model: nn.Module,
    meta: CheckpointMeta,
    state: State,
    output: Path | None,
    progress: _Progress,
) -> ExportResult:
    """Exports the model with the weights in `state`, along with its adapter if the method trains one."""
    target = output or run.export
    last_step = find_newest_step(run.checkpoints)
    uses_fallback = any(attempt.uses_fallback_template for attempt in meta.attempts)
    tokenizer, end_tokens = prepare_export_tokenizer(config, uses_fallback=uses_fallback)
    base = None
    with warn_if_unreadable("the exported model"):
        num_in_experts = sum(weight.numel() for weight in model.parameters() if weight.ndim == 3)
        if num_in_experts:  # loading the base copies them to the disk, which must still have room for the export
            experts_bytes = num_in_experts * read_stored_dtype(config.model).itemsize
            _check_disk_space(config, run, model, experts_bytes, step=meta.step, output=output)
        base = load_memory_mapped(config.model, target.parent, scores=config.objective.spec.scores)
    record = record_settings(config, meta.attempts[-1].aliases if meta.attempts else [])
    record = replace(record, run=run.path.name, started=read_start_time(run.path), step=meta.step, last_step=last_step)
    tools = meta.attempts[-1].tools if meta.attempts and not (run.path / OTHER_TOOLS_FILE).exists() else ()
    record = replace(record, unfit_precisions=meta.unfit_precisions, tools=tuple(tools))
    trained = TrainedModel(
        unwrap_model(model),
        weights=partial(_iterate_trained_weights, config, model, state, progress),
        base={} if base is None else sample_tensors(base.state_dict().items()),
        record=record.add_template(tokenizer),
        trust_remote_code=config.model.trust_remote_code,
    )
    adapter_error = None
    if config.method.adapter and not output:
        try:
            with write_model_folder(run.adapter) as scratch:  # a server must not see it without its record
                export_adapter(model, tokenizer, scratch, end_tokens)
                write_image_options(scratch, record.image_processor)
                trained.record.write(scratch)
                if base is not None:
                    read_back_adapter(trained.model, base, scratch, str(run.adapter))
            write_model_card(config, run, run.adapter, meta)
        except Exception as error:  # the merged model is still written, but not after ctrl-c
            adapter_error = error
    written = export_and_read_back(
        trained,
        tokenizer,
        target,
        dtype=resolve_export_dtype(config.export.dtype, config.model, scores=config.objective.spec.scores),
        may_widen=config.export.dtype == "auto",
        setting="export.dtype=",
        end_tokens=end_tokens,
    )
    if adapter_error:
        raise adapter_error
    write_model_card(config, run, target, meta)
    if output:
        exclude_from_uploads(output)
        return ExportResult(meta.step, str(output), None, written.dtype, written.kept_ratio)
    adapter_dir = store_model(run, run.adapter) if config.method.adapter else None
    return ExportResult(meta.step, store_model(run, run.export), adapter_dir, written.dtype, written.kept_ratio)


def _iterate_trained_weights(
    config: TrainConfig, model: nn.Module, state: State, progress: _Progress
) -> Iterator[tuple[str, Tensor]]:
    """Yields each weight from the checkpoint's `state`, or else from the model, with any adapter merged."""
    num_elements = sum(weight.numel() for _, weight in iterate_unique_tensors(model))
    weights = iterate_merged_tensors(model) if config.method.merges else iterate_unique_tensors(unwrap_model(model))
    for name, weight in weights:
        yield name, read_trained_weight(state, name, config) if f"model/{name}" in state else weight
        progress.advance(weight.numel() / num_elements)
