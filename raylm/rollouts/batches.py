"""Converts a recorded generation batch to micro-batches."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch

from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, RolloutInputs, collate, make_empty_batch
from raylm.data.batching.packing import pack_best_fit
from raylm.data.tokenization.table import ROW_ORIGIN
from raylm.objectives.shared_prefix import MAX_SHARING_FACTOR, count_common_prefix
from raylm.rollouts.advantages import compute_advantages, has_signal, select_best_and_worst


def build_step_batches(
    table: pa.Table, step: int, config: TrainConfig, *, rank: int, world_size: int, shares_prompts: bool = False
) -> list[PackedBatch]:
    """Returns a rank's micro-batches of a step. All ranks get the same number.

    table: the generation batch of the step (ROLLOUT_SCHEMA). Rollouts with an advantage of 0 are only needed for a KL
        term.
    shares_prompts: whether the common prefix of a group is computed once (objectives/shared_prefix.py), so that more
        rollouts fit into a micro-batch. It must be the same on all ranks.
    """
    rows = table.filter(pc.equal(table["step"], step))
    is_pairs = config.objective.name == "online_dpo"
    prompts = _to_arrays(rows["prompt_ids"])
    completions = _to_arrays(rows["completion_ids"])
    log_probs = _to_arrays(rows["log_probs"])
    masks = [steps >= 0 for steps in _to_arrays(rows["weights_steps"])]  # True for tokens that the model has sampled
    token_ids = [np.concatenate(parts) for parts in zip(prompts, completions, strict=True)]

    def count_tokens(group: Sequence[int]) -> int:
        """Returns the number of tokens that a forward pass computes for a group of sequences, or more if
        MAX_SHARING_FACTOR limits the group."""
        members = [token_ids[index] for index in group]
        repeated = (len(members) - 1) * count_common_prefix(members) if shares_prompts else 0
        total = sum(map(len, members))
        return max(total - repeated, math.ceil(total / MAX_SHARING_FACTOR))

    rollout_indices, first_rows = index_rollouts(rows)
    rewards = rows["reward"].to_numpy()[first_rows].reshape(len(pc.unique(rows["group"])), -1)  # (prompts, generations)
    counts = np.array([int(mask.sum()) for mask in masks])
    capacity = config.packed_length * config.training.micro_batch_size
    advantages = None
    if is_pairs:
        last_rows = np.append(first_rows[1:], rows.num_rows) - 1  # the sequence with the end of each rollout
        pairs = np.arange(len(rewards))[:, None] * rewards.shape[1] + select_best_and_worst(rewards)
        groups = last_rows[pairs[has_signal(rewards)]].tolist()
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
        by_prompt = np.split(np.arange(rows.num_rows), first_rows[:: rewards.shape[1]][1:])
        groups = [part for group in by_prompt for part in _split_group(group[is_used[group]], count_tokens, capacity)]
    sizes = np.array([count_tokens(group) for group in groups], int)
    batches = []
    for packed in pack_best_fit(sizes, max(capacity, int(sizes.max(initial=0)))):
        members = np.concatenate([groups[number] for number in packed])
        ids = [token_ids[index] for index in members]
        loss_masks = [np.concatenate([np.zeros(len(prompts[index]), bool), masks[index]]) for index in members]
        group_sizes = tuple(len(groups[number]) for number in packed)
        logged_members = members[::2] if is_pairs else members  # a pair has one loss
        origins = np.array([(step, index, 0, 0) for index in logged_members], ROW_ORIGIN)
        batch = replace(collate(ids, loss_masks), step=step, group_sizes=group_sizes, rows=origins)
        if is_pairs:
            batch = replace(batch, margins_or_labels=torch.zeros(len(packed)), digests=np.array(packed, np.uint64))
        elif advantages is not None:
            rollout_inputs = RolloutInputs(
                log_probs=_to_tensor(np.concatenate([log_probs[index][masks[index]] for index in members])),
                advantages=_to_tensor(np.repeat(advantages[members], counts[members])),
                weights=_to_tensor(np.repeat(weights[members], counts[members])),
            )
            batch = replace(batch, rollout_inputs=rollout_inputs)
        batches.append(batch)
    rank_batches = batches[rank::world_size]
    num_per_rank = max(1, math.ceil(len(batches) / world_size))
    return rank_batches + [make_empty_batch() for _ in range(num_per_rank - len(rank_batches))]


def index_rollouts(rows: pa.Table) -> tuple[np.ndarray, np.ndarray]:
    """Returns the index of the rollout of each row of ROLLOUT_SCHEMA, (rows,), and the first row of each rollout,
    (rollouts,). A conversation can have several rows."""
    keys = np.stack([rows["group"].to_numpy(), rows["sample"].to_numpy()])
    is_first = np.append(True, (np.diff(keys) != 0).any(0))
    return is_first.cumsum() - 1, np.flatnonzero(is_first)


def _compute_loss_weights(
    rewards: np.ndarray, advantages: np.ndarray, counts: np.ndarray, is_truncated: np.ndarray, config: TrainConfig
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the loss weights of rollouts, and whether they are trained on. The sum of weight x loss over all tokens
    of the step, divided by the number of these tokens, is the average that `objective.average` selects.

    All arrays are (rollouts,). counts: number of sampled tokens.
    """
    assert config.rollout is not None
    settings = config.objective.policy_gradient
    assert settings is not None
    num_rollouts = len(counts)
    is_masked = is_truncated & settings.mask_truncated_completions
    weights = {
        "tokens": np.full(num_rollouts, 1 / max(1, counts[~is_masked].sum())),
        "sequences": 1 / (num_rollouts * np.maximum(counts, 1)),
        "constant": np.full(num_rollouts, 1 / (num_rollouts * config.rollout.max_tokens)),
    }[settings.average]
    is_used = np.isfinite(rewards) & ~is_masked & (counts > 0)
    if not settings.kl_weight:
        is_used &= advantages != 0
    return weights * counts[is_used].sum(), is_used


def _split_group(
    group: Iterable[int], count_tokens: Callable[[Sequence[int]], int], capacity: int
) -> Iterator[list[int]]:
    """Splits the rollouts of a prompt if they do not fit into one micro-batch. Each part computes the prompt again."""
    part = list[int]()
    for index in group:
        if part and count_tokens([*part, index]) > capacity:
            yield part
            part = []
        part.append(index)
    if part:
        yield part


def _to_arrays(column: pa.ChunkedArray) -> list[np.ndarray]:
    return [np.asarray(value.values) for value in column]


def _to_tensor(values: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(np.array(values, np.float32))
