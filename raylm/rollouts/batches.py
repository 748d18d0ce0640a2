"""Converts a generation batch to micro-batches."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch

from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, RolloutInputs, collate, make_empty_batch
from raylm.data.batching.micro_batches import PackingOptions, plan_micro_batches
from raylm.data.tokenization.table import ROW_ORIGIN, Example
from raylm.rollouts.advantages import compute_advantages, has_signal, select_best_and_worst


def build_step_batches(
    table: pa.Table, step: int, config: TrainConfig, options: PackingOptions, *, rank: int
) -> list[PackedBatch]:
    """Returns a rank's micro-batches for a step. All ranks get the same number.

    Rollouts with an advantage of 0 are only needed for a KL term.

    Args:
        table: The generation batch of the step (ROLLOUT_SCHEMA).
    """
    rows = table.filter(pc.equal(table["step"], step))
    is_pairs = config.objective.name == "online_dpo"
    prompts = _to_arrays(rows["prompt_ids"])
    completions = _to_arrays(rows["completion_ids"])
    log_probs = _to_arrays(rows["log_probs"])
    weights_steps = _to_arrays(rows["weights_steps"])
    masks = [steps >= 0 for steps in weights_steps]  # True for tokens that the model has sampled
    token_ids = [np.concatenate(parts) for parts in zip(prompts, completions, strict=True)]
    rollout_indices, first_rows = index_rollouts(rows)
    rewards = rows["reward"].to_numpy()[first_rows].reshape(len(pc.unique(rows["group"])), -1)  # (prompts, generations)
    counts = np.array([int(mask.sum()) for mask in masks])
    advantages = None
    if is_pairs:
        last_rows = np.append(first_rows[1:], rows.num_rows) - 1  # the sequence with the end of each rollout
        pairs = np.arange(len(rewards))[:, None] * rewards.shape[1] + select_best_and_worst(rewards)
        example_rows = last_rows[pairs[has_signal(rewards)]]
    else:
        is_used = (counts > 0) & ~rows["agent_failed"].fill_null(False).to_numpy()
        if settings := config.objective.policy_gradient:
            advantages = compute_advantages(rewards, settings.advantages).ravel()
            totals = np.bincount(rollout_indices, counts, len(first_rows))
            is_truncated = rows["is_truncated"].to_numpy()[first_rows]
            weights, is_trained = _compute_loss_weights(rewards.ravel(), advantages, totals, is_truncated, config)
            advantages = advantages[rollout_indices]
            weights = weights[rollout_indices]
            is_used = is_used & is_trained[rollout_indices]
        example_rows = np.flatnonzero(is_used)[:, None]
    examples = [Example([token_ids[index] for index in sides], counts[sides].sum()) for sides in example_rows]
    micro_batches = plan_micro_batches(examples, options)
    batches = []
    for planned in micro_batches[rank :: options.world_size]:
        members = example_rows[planned.members].ravel()
        if not len(members):
            batches.append(make_empty_batch())
            continue
        ids = [token_ids[index] for index in members]
        loss_masks = [np.concatenate([np.zeros(len(prompts[index]), bool), masks[index]]) for index in members]
        origins = np.array([(step, index, 0, 0) for index in example_rows[planned.members, 0]], ROW_ORIGIN)
        batch = replace(collate(ids, loss_masks, as_tree=planned.is_tree), step=step, rows=origins)
        if is_pairs:
            digests = planned.members.astype(np.uint64)
            batch = replace(batch, margins_or_labels=torch.zeros(len(digests)), digests=digests)
        elif advantages is not None:
            sampled_at = np.concatenate([weights_steps[index][masks[index]] for index in members])
            rollout_inputs = RolloutInputs(
                log_probs=_to_tensor(np.concatenate([log_probs[index][masks[index]] for index in members])),
                advantages=_to_tensor(np.repeat(advantages[members], counts[members])),
                weights=_to_tensor(np.repeat(weights[members], counts[members])),
                is_on_policy=torch.from_numpy(sampled_at == step),
            )
            batch = replace(batch, rollout_inputs=rollout_inputs)
        batches.append(batch)
    return batches


def index_rollouts(rows: pa.Table) -> tuple[np.ndarray, np.ndarray]:
    """Returns each ROLLOUT_SCHEMA row's rollout index, (rows,), and each rollout's first row, (rollouts,). A
    conversation can span several rows."""
    keys = np.stack([rows["group"].to_numpy(), rows["sample"].to_numpy()])
    is_first = np.append(True, (np.diff(keys) != 0).any(0))
    return is_first.cumsum() - 1, np.flatnonzero(is_first)


def _compute_loss_weights(
    rewards: np.ndarray, advantages: np.ndarray, counts: np.ndarray, is_truncated: np.ndarray, config: TrainConfig
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the loss weights of rollouts, and whether they are trained on. The sum of weight x loss over all tokens
    of the step, divided by the number of these tokens, is the average that `objective.average` selects.

    All arrays are (rollouts,).

    Args:
        counts: Number of sampled tokens.
    """
    assert config.rollout is not None
    settings = config.objective.policy_gradient
    assert settings is not None
    num_rollouts = len(counts)
    is_masked = is_truncated & settings.mask_truncated_completions
    weights = {
        "tokens": np.full(num_rollouts, 1 / max(1, counts[~is_masked].sum())),
        "sequences": 1 / (num_rollouts * np.maximum(counts, 1)),
        "constant": np.full(num_rollouts, 1 / (num_rollouts * config.rollout.completion_tokens)),
    }[settings.average]
    is_used = np.isfinite(rewards) & ~is_masked & (counts > 0)
    if not settings.kl_weight:
        is_used &= advantages != 0
    return weights * counts[is_used].sum(), is_used


def _to_arrays(column: pa.ChunkedArray) -> list[np.ndarray]:
    return [np.asarray(value.values) for value in column]


def _to_tensor(values: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(np.array(values, np.float32))
