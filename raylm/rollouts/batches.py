"""Converts a recorded round to micro-batches."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch

from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, RolloutInputs, collate, make_empty_batch
from raylm.data.batching.packing import pack_best_fit
from raylm.data.tokenization.table import ROW_ORIGIN
from raylm.objectives.shared_prefix import count_common_prefix
from raylm.rollouts.advantages import compute_advantages, has_signal, select_best_and_worst


def build_step_batches(
    table: pa.Table, step: int, config: TrainConfig, *, rank: int, world_size: int, shares_prompts: bool = False
) -> list[PackedBatch]:
    """Returns a rank's micro-batches of a step. All ranks get the same number.

    table: the round of the step (ROLLOUT_SCHEMA). Answers without an advantage are only computed for a KL term.
    shares_prompts: whether the common beginning of a group is computed once (shared_prefix.py), so that more answers
    fit into a micro-batch. It must be the same on all ranks.
    """
    rows = table.filter(pc.equal(table["step"], step))
    is_pairs = config.objective.name == "online_dpo"
    prompts, answers, log_probs, steps = (
        [np.asarray(value.values) for value in rows[name]]
        for name in ("prompt_ids", "completion_ids", "log_probs", "weights_steps")
    )
    masks = [one >= 0 for one in steps]  # True for tokens that the model has sampled
    token_ids = [np.concatenate(parts) for parts in zip(prompts, answers, strict=True)]

    def size(group: Sequence[int]) -> int:
        """Returns the number of tokens that a forward pass computes for a group of sequences."""
        members = [token_ids[place] for place in group]
        repeated = (len(members) - 1) * count_common_prefix(members) if shares_prompts else 0
        return sum(map(len, members)) - repeated

    answer_of, first = index_rollouts(rows)
    rewards = rows["reward"].to_numpy()[first].reshape(len(pc.unique(rows["group"])), -1)  # (prompts, samples)
    counts = np.array([int(mask.sum()) for mask in masks])
    capacity = config.packed_length * config.training.micro_batch_size
    advantages = None
    if is_pairs:
        last = np.append(first[1:], rows.num_rows) - 1  # the sequence with the end of each answer
        pairs = np.arange(len(rewards))[:, None] * rewards.shape[1] + select_best_and_worst(rewards)
        groups = last[pairs[has_signal(rewards)]].tolist()
    else:
        is_used = (counts > 0) & ~rows["agent_failed"].fill_null(False).to_numpy()
        if settings := config.objective.policy_gradient:
            advantages = compute_advantages(rewards, settings.advantages).ravel()
            totals = np.bincount(answer_of, counts, len(first))
            is_truncated = rows["is_truncated"].to_numpy()[first]
            weights, is_trained = _weigh(rewards.ravel(), advantages, totals, is_truncated, config)
            advantages = advantages[answer_of]
            weights = weights[answer_of]
            is_used = is_used & is_trained[answer_of]
        by_prompt = np.split(np.arange(rows.num_rows), first[:: rewards.shape[1]][1:])
        groups = [part for group in by_prompt for part in _split(group[is_used[group]], size, capacity)]
    sizes = np.array([size(group) for group in groups], int)
    batches = []
    for packed in pack_best_fit(sizes, max(capacity, int(sizes.max(initial=0)))):
        members = np.concatenate([groups[number] for number in packed])
        ids = [token_ids[place] for place in members]
        labeled = [np.concatenate([np.zeros(len(prompts[place]), bool), masks[place]]) for place in members]
        sequences = tuple(len(groups[number]) for number in packed)
        places = np.array([(step, place, 0, 0) for place in (members[::2] if is_pairs else members)], ROW_ORIGIN)
        batch = replace(collate(ids, labeled), step=step, group_sizes=sequences, rows=places)
        if is_pairs:
            batch = replace(batch, margins_or_labels=torch.zeros(len(packed)), digests=np.array(packed, np.uint64))
        elif advantages is not None:
            samples = RolloutInputs(
                log_probs=_tensor(np.concatenate([log_probs[place][masks[place]] for place in members])),
                advantages=_tensor(np.repeat(advantages[members], counts[members])),
                weights=_tensor(np.repeat(weights[members], counts[members])),
            )
            batch = replace(batch, rollout_inputs=samples)
        batches.append(batch)
    own = batches[rank::world_size]
    return [*own, *(make_empty_batch() for _ in range(max(1, -(-len(batches) // world_size)) - len(own)))]


def index_rollouts(rows: pa.Table) -> tuple[np.ndarray, np.ndarray]:
    """Returns the number of the answer of each row of ROLLOUT_SCHEMA, (rows,), and the first row of each answer,
    (answers,)."""
    keys = np.stack([rows["group"].to_numpy(), rows["sample"].to_numpy()])
    is_first = np.append(True, (np.diff(keys) != 0).any(0))
    return is_first.cumsum() - 1, np.flatnonzero(is_first)


def _weigh(
    rewards: np.ndarray, advantages: np.ndarray, counts: np.ndarray, is_truncated: np.ndarray, config: TrainConfig
) -> tuple[np.ndarray, np.ndarray]:
    """Returns the weights of answers, and whether they are trained on. The sum of weight x loss over all tokens of the
    step, divided by the number of these tokens, is the average that `objective.average` selects.

    All arrays are (answers,). counts: number of sampled tokens.
    """
    assert config.rollout is not None
    settings = config.objective.policy_gradient
    assert settings is not None
    number = len(counts)
    is_masked = is_truncated & settings.mask_truncated_completions
    weights = {
        "tokens": np.full(number, 1 / max(1, counts[~is_masked].sum())),
        "sequences": 1 / (number * np.maximum(counts, 1)),
        "constant": np.full(number, 1 / (number * config.rollout.max_tokens)),
    }[settings.average]
    is_used = np.isfinite(rewards) & ~is_masked & (counts > 0)
    if not settings.kl_weight:
        is_used &= advantages != 0
    return weights * counts[is_used].sum(), is_used


def _split(group: Iterable[int], size: Callable[[Sequence[int]], int], capacity: int) -> Iterator[list[int]]:
    """Splits the answers to a prompt that are longer than a micro-batch. Each part computes the prompt again."""
    part = list[int]()
    for place in group:
        if part and size([*part, place]) > capacity:
            yield part
            part = []
        part.append(place)
    if part:
        yield part


def _tensor(values: Any) -> torch.Tensor:
    return torch.from_numpy(np.array(values, np.float32))
