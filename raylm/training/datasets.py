"""Prepares the data of a run before it starts: tokenized rows, their order and the evaluation batches."""

import hashlib
import json
import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from raylm.config.data import SourceConfig
from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.batching.packing import EpochPlan, plan_epoch
from raylm.data.batching.sampler import BatchOrder, plan_run
from raylm.data.batching.split import select_eval_sequences, write_held_out
from raylm.data.sources.resolve import SourceFile
from raylm.data.tokenization.cache import Cache, resolve_cache_root
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.table import SourceWeights
from raylm.errors import DataError
from raylm.runs.fingerprint import Model, fingerprint_content
from raylm.runs.run_dir import RunDir
from raylm.training.fingerprint import fingerprint_reference_adapter
from raylm.training.resolve import ResolvedRun
from raylm.utils.files import write_atomically
from raylm.utils.filesystem import format_path
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from raylm.data.batching.streaming import WindowedData
    from raylm.data.estimate import DatasetEstimate
    from raylm.data.tokenization.table import TokenTable

logger = logging.getLogger(__name__)

FEW_STEPS = 10
"""Runs with fewer steps get a warning."""
SAMPLE_SEQUENCES = 65_536
"""Maximum number of sequences that are packed for an estimate. Packing a million takes seconds per epoch."""


@dataclass(frozen=True, slots=True)
class PreparedData:
    """The tokenized data of a run."""

    table: "TokenTable"
    """The training rows. In online RL, they are prompts."""
    report: DataReport
    evaluation: "tuple[TokenTable, BatchOrder] | None" = None
    """The evaluation rows and their order, in which each epoch is one of the evaluation sets."""
    windows: "WindowedData | None" = None
    """With `data.window_tokens`, streams the training rows. `table` and `report` then describe only a sample."""
    prompts: "TokenTable | None" = None
    """The prompts of the evaluation rows, if the run generates rollouts for them."""


@dataclass(frozen=True, slots=True)
class StepEstimate:
    """The length of a run, estimated from a sample of its data."""

    steps_per_epoch: tuple[int, ...]
    num_steps: int
    tokens_per_step: int


def prepare_data(resolved: ResolvedRun, folder: Path) -> PreparedData:
    """Tokenizes the datasets of a run, or reads them from the cache. Writes the rejected rows to `folder`.

    Ray must be connected. Raises DataError.
    """
    config = resolved.config
    data_config = config.data
    if data_config.window_tokens:
        return _prepare_windows(resolved, folder)
    table, report = _tokenize(resolved, "data.train", folder / "rejected.jsonl")
    if data_config.eval_ratio:
        is_held_out = select_eval_sequences(table, data_config.eval_ratio, seed=config.run.seed)
        if is_held_out.all():
            raise DataError("data.eval_ratio", "leaves no row to train on.", "Lower it, or add data.")
        num_rows = len(np.unique(table.rows[is_held_out]))
        logger.info("data.eval_ratio: %s for evaluation", format_count(num_rows, "row"))
        if config.objective.spec.row_kind == SUPERVISED:
            write_held_out(table.take(is_held_out), folder)
        sets = np.zeros(int(is_held_out.sum()), np.int32)
        data = PreparedData(table.take(~is_held_out), replace(report, for_evaluation=num_rows))
        return _add_evaluation(config, data, table.take(is_held_out), sets)
    return _read_evaluation(resolved, folder, PreparedData(table, report))


def _tokenize(resolved: ResolvedRun, where: str, rejected: Path) -> "tuple[TokenTable, DataReport]":
    """Tokenizes the datasets of a setting, and checks the result. rejected: file for the rejected rows."""
    config = resolved.config
    data_config = config.data
    if where == "data.train":
        sources = data_config.train
        files = resolved.train_files
    else:
        sources = data_config.eval
        files = resolved.eval_files
    if config.objective.is_online:
        table, report = _read_prompts(resolved, sources, files)
    else:
        from raylm.data.tokenization.pipeline import tokenize_files

        table, report = tokenize_files(sources, data_config, resolved.tokenizer, seed=config.run.seed, files=files)
    report.write_rejected(rejected)
    report.check(where, on_bad_row=data_config.on_bad_row, max_bad_ratio=data_config.max_bad_ratio)
    report.check_kind(where, config.objective)
    logger.info("%s: %s", where, report.describe())
    return table, report


def _read_prompts(
    resolved: ResolvedRun, sources: Sequence[SourceConfig], files: Sequence[SourceFile]
) -> "tuple[TokenTable, DataReport]":
    """Reads the rows of datasets as prompts. Raises ConfigError if they lack an argument of a reward function."""
    from raylm.data.tokenization.prompts import read_prompts
    from raylm.rollouts.collector import fetch_prompts
    from raylm.rollouts.rewards import check_reward_arguments, find_prompt_use

    config = resolved.config
    assert config.rollout is not None
    limit = config.data.max_seq_len - config.rollout.max_tokens
    use = find_prompt_use(config.rollout, agent_ignores_columns=resolved.agent_ignores_columns)
    table, report = read_prompts(
        sources, config.data, resolved.tokenizer, max_tokens=limit, seed=config.run.seed, files=files, use=use
    )
    if len(table.lengths):
        check_reward_arguments(config.rollout, fetch_prompts(table, [0])[0].row)
    return table, report


def _prepare_windows(resolved: ResolvedRun, folder: Path) -> PreparedData:
    """Checks the first rows of each file, and estimates the proportions of the datasets. The run reads all rows in
    windows, until `training.max_steps`."""
    import ray

    from raylm.data.batching.streaming import WindowedData
    from raylm.data.estimate import estimate_dataset

    config = resolved.config
    source = resolved.tokenizer
    data_config = config.data
    training = config.training
    # Without the cache, because a resumed run needs the same estimate, and the cache can have changed.
    without_cache = data_config.model_copy(update={"cache": False})
    sample = estimate_dataset(data_config.train, without_cache, source, seed=config.run.seed, where="data.train")
    sample.report.check_kind("data.train", config.objective)
    assert training.max_steps is not None
    steps_per_epoch = estimate_steps(config, sample).steps_per_epoch
    if sample.source == "beginning":
        epoch_length = "an unknown number of steps"
        steps_per_epoch = (training.max_steps,)
    else:
        epoch_length = f"about {format_count(steps_per_epoch[0], 'step')}"
    logger.info("data.train: an epoch has %s, the run has %s", epoch_length, f"{training.max_steps:,}")
    windows = WindowedData(
        files=list(resolved.train_files),
        config=data_config,
        objective=config.objective,
        source=source,
        sizes=np.bincount(sample.table.weights.sources, minlength=len(data_config.train)).tolist(),
        folder=Path(config.run.dir),
        seed=config.run.seed,
        max_seq_len=config.packed_length,
        global_batch_size=training.global_batch_size,
        num_steps=training.max_steps,
        steps_per_epoch=steps_per_epoch,
        node=ray.get_runtime_context().get_node_id(),
    )
    return _read_evaluation(resolved, folder, PreparedData(sample.table, sample.report, windows=windows))


def _read_evaluation(resolved: ResolvedRun, folder: Path, data: PreparedData) -> PreparedData:
    """Adds the rows of `data.eval`. Warns of those that are also training rows."""
    config = resolved.config
    train_table = data.table
    if not resolved.eval_files:
        return data
    eval_table, eval_report = _tokenize(resolved, "data.eval", folder / "rejected-eval.jsonl")
    write_atomically(folder / "data-eval.json", json.dumps(eval_report.summarize(), indent=1))
    if config.objective.spec.row_kind == SUPERVISED:
        _warn_about_overlap(eval_table.digests, train_table.digests, "sequences")
    else:  # a labeled completion is stored with the completion of another row, so its copies differ
        _warn_about_overlap(eval_table.prompts, train_table.prompts, "prompts")
    if config.rollout and not config.objective.is_online:
        prompts, report = _read_prompts(resolved, config.data.eval, resolved.eval_files)
        if not len(prompts.lengths):
            raise DataError(
                "data.eval", f"no row has a usable prompt: {report.describe()}", "Remove the section rollout."
            )
        data = replace(data, prompts=prompts)
    return _add_evaluation(config, data, eval_table, eval_table.weights.sources)


def _warn_about_overlap(eval_digests: np.ndarray, train_digests: np.ndarray, unit: str) -> None:
    if num_copies := int(np.isin(eval_digests, train_digests).sum()):
        overlap = f"{num_copies} of {len(eval_digests)} {unit}"
        logger.warning("%s of data.eval are also in data.train, so eval/loss is too low", overlap)


def make_reference_caches(config: TrainConfig, run: RunDir) -> tuple[Cache, ...]:
    """Returns the caches of reference log-probabilities: one in the run directory, and one for all runs of the same
    model if there is a data cache. Ray must be connected."""
    if not config.objective.spec.needs_reference:
        return ()
    import ray

    model = config.model
    settings = [
        model.model_dump(mode="json", exclude={"path"}),
        fingerprint_reference_adapter(config),
        config.method.quantized,
    ]
    parts = [fingerprint_content(Model(model.path, model.revision, "sample")), *settings]
    key = "reference-" + hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:40]
    root = resolve_cache_root(config.data.cache, num_nodes=sum(node["Alive"] for node in ray.nodes()))
    run_cache = Cache(str(run.reference), key)
    return (run_cache, Cache(root, key)) if root else (run_cache,)


def _add_evaluation(config: TrainConfig, data: PreparedData, table: "TokenTable", sets: np.ndarray) -> PreparedData:
    """Adds evaluation rows. sets: see `plan_evaluation`."""
    if config.objective.is_online:
        return replace(data, prompts=table)
    return replace(data, evaluation=(table, plan_evaluation(config, table.lengths, sets)))


def plan_evaluation(config: TrainConfig, lengths: np.ndarray, sets: np.ndarray) -> BatchOrder:
    """Plans one pass over each evaluation set: epoch k of the plan is set k.

    lengths, sets: (n,) number of tokens and number of the set for each sequence. Raises DataError if a set has no
    usable rows.
    """
    data_config = config.data
    micro_batch_size = config.training.micro_batch_size
    epochs = []
    for set_index in range(len(data_config.eval) or 1):
        sequences = np.flatnonzero(sets == set_index)
        if not len(sequences):
            where = f"data.eval: {format_path(data_config.eval[set_index].path)}"
            raise DataError(where, "no row can be used.", "Remove it, or check data.max_rows.")
        epoch = plan_epoch(
            lengths[sequences],
            max_seq_len=config.packed_length,
            packing=data_config.packing,
            shuffle=False,
            seed=0,
            epoch=0,
        )
        epochs.append(EpochPlan(sequences[epoch.sequences], epoch.offsets))
    num_batches = sum(math.ceil(epoch.num_packed_sequences / micro_batch_size) for epoch in epochs)
    return BatchOrder(tuple(epochs), micro_batch_size, num_batches)


def plan_order(config: TrainConfig, lengths: np.ndarray, weights: SourceWeights) -> BatchOrder:
    """Plans the order of the training sequences.

    lengths: number of tokens of each sequence.
    weights: how often an epoch uses each sequence.
    """
    return plan_run(
        lengths,
        max_seq_len=config.packed_length,
        packing=config.data.packing and not config.objective.is_online,  # a row is a prompt
        shuffle=config.data.shuffle,
        seed=config.run.seed,
        num_epochs=config.training.max_epochs,
        global_batch_size=config.training.global_batch_size,
        max_steps=config.training.max_steps,
        weights=weights,
    )


def describe_steps(plan: BatchOrder) -> str:
    """Returns the number of steps of an epoch and of the run, and of examples (sequences or pairs) in a step."""
    steps = plan.count_steps_in_epoch(0)
    examples = format_count(round(len(plan.epochs[0].sequences) / max(1, steps)), "example")
    run_length = format_count(plan.num_steps, "step")
    return f"an epoch has {format_count(steps, 'step')} of about {examples}, the run has {run_length}"


def warn_about_run_length(config: TrainConfig, num_steps: int) -> None:
    """Warns if the run has few steps, or a longer warm-up."""
    training = config.training
    warmup = config.schedule.warmup_steps
    steps = format_count(num_steps, "step")
    if num_steps < (training.max_steps or 0):
        logger.warning(
            "The run has only %s, not training.max_steps=%d, because of training.num_epochs=%d. Remove num_epochs to "
            "train longer.",
            steps,
            training.max_steps,
            training.max_epochs,
        )
    elif num_steps < FEW_STEPS and training.max_steps is None:
        logger.warning(
            "The run has only %s, so the model learns little. Lower training.global_batch_size (%d), or raise "
            "training.num_epochs (%d).",
            steps,
            training.global_batch_size,
            training.max_epochs,
        )
    if warmup > num_steps:
        logger.warning(
            "schedule.warmup_steps=%d is longer than the run (%s), so the learning rate reaches only %.0f %% of its "
            "peak. Set schedule.warmup_steps=0 and schedule.warmup_ratio=0.1.",
            warmup,
            steps,
            100 * num_steps / warmup,
        )


def estimate_steps(config: TrainConfig, sample: "DatasetEstimate") -> StepEstimate:
    """Estimates the length of a run by packing a sample of its sequences."""
    lengths = sample.table.lengths
    weights = sample.table.weights
    training = config.training
    if config.data.window_tokens:  # the data are repeated until max_steps
        training = training.model_copy(update={"num_epochs": None})
        config = config.model_copy(update={"training": training})
    if sample.num_sequences <= SAMPLE_SEQUENCES or sample.exact:
        order = plan_order(config, lengths, weights)
        return StepEstimate(order.steps_per_epoch, order.num_steps, round(order.compute_tokens_per_step(lengths)))
    chosen = np.linspace(0, len(lengths) - 1, min(len(lengths), SAMPLE_SEQUENCES)).astype(np.int64)
    scale = sample.num_sequences / len(chosen)
    lengths = lengths[chosen]
    weights = replace(weights, sources=weights.sources[chosen])
    epoch = plan_epoch(
        lengths,
        max_seq_len=config.packed_length,
        packing=config.data.packing,
        shuffle=config.data.shuffle,
        seed=config.run.seed,
        epoch=0,
        weights=weights,
    )
    epoch_steps = math.ceil(round(epoch.num_packed_sequences * scale) / training.global_batch_size)
    num_steps = epoch_steps * training.max_epochs
    if training.max_steps:
        num_steps = min(num_steps, training.max_steps)
    num_epochs = math.ceil(num_steps / epoch_steps)
    tokens_per_step = round(lengths[epoch.sequences].sum() * scale / epoch_steps)
    return StepEstimate((epoch_steps,) * num_epochs, num_steps, tokens_per_step)
