"""Sizes a run's steps and its largest micro-batch, from a sample of its data."""

import math
from dataclasses import dataclass

import numpy as np

from raylm.config.train import TrainConfig
from raylm.config.trainer import MIN_AUTO_MICRO_BATCH_TOKENS
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable

_CPU_TREE_ROOM = 1.25
"""How much larger than the longest sequence a micro-batch may be, to hold a conversation's turns. Without such room,
each of its last turns would compute the whole history again."""


@dataclass(frozen=True, slots=True)
class MicroBatchShape:
    """One rank's part of a micro-batch.

    Attributes:
        seq_len: The length of its longest sequence. Some attention kernels need memory for each pair of its tokens.
    """

    tokens: int
    loss_tokens: int
    seq_len: int


@dataclass(frozen=True, slots=True)
class Workload:
    """What's known about a run's data before it starts.

    Attributes:
        table: The first window, or a sample. In online training, its rows are prompts.
        is_complete: Whether `table` is all of the data.
        has_grown_length: Whether long rows have raised `data.max_seq_len=auto`.
    """

    table: TokenTable
    order: BatchOrder
    is_complete: bool
    has_grown_length: bool = False

    def find_longest(self, config: TrainConfig) -> int:
        """Returns the length of the longest sequence or pair. Assumes that unread rows and rollouts reach the limit."""
        limit = config.sequences_per_example * config.max_seq_len
        if self._knows_lengths(config):
            return min(limit, int(self.table.lengths.max(initial=1)))
        return limit

    def count_step_tokens(self, config: TrainConfig) -> float:
        """Returns the tokens in an average step. Rollouts are assumed to use half of their limit."""
        mean_length = self._find_mean_length()
        if config.rollout and config.objective.is_online:
            mean_length = config.rollout.num_generations * (mean_length + config.rollout.completion_tokens / 2)
        return self.order.global_batch_size * mean_length

    def estimate_rollout_sharing(self, config: TrainConfig) -> float:
        """Returns the share of an online step's tokens that's computed, if each micro-batch has a prompt only once."""
        assert config.rollout
        prompt_tokens = self._find_mean_length()
        completion_tokens = config.rollout.completion_tokens / 2
        num_fitting = (config.training.micro_batch_limit - prompt_tokens) // completion_tokens
        num_sharing = min(max(1, num_fitting), config.rollout.num_generations)
        return (prompt_tokens / num_sharing + completion_tokens) / (prompt_tokens + completion_tokens)

    def count_micro_batch_tokens(self, config: TrainConfig) -> int:
        """Returns the tokens in the largest micro-batch: at least the longest example, and at most a whole step."""
        tokens = max(config.training.micro_batch_limit, self.find_longest(config))
        return min(tokens, self._count_max_tokens(config, self.order.global_batch_size))

    def describe_micro_batch(self, config: TrainConfig) -> MicroBatchShape:
        """Returns a rank's part of the largest micro-batch."""
        tokens = math.ceil(self.count_micro_batch_tokens(config) / config.training.sequence_parallel_size)
        loss_ratio = 1.0
        if not config.objective.is_online:
            loss_ratio = self.table.count_loss_tokens() / max(1, int(self.table.lengths.sum()))
        seq_len = min(tokens, self.find_longest(config), config.max_seq_len)
        return MicroBatchShape(tokens, max(1, round(tokens * loss_ratio)), seq_len)

    def describe_evaluation(self, config: TrainConfig) -> MicroBatchShape | None:
        """Returns the micro-batch of a validation set or a reference model, if it's larger than a whole step."""
        tokens = config.training.micro_batch_limit
        evaluates = config.data.has_evaluation or config.objective.spec.needs_reference
        if not evaluates or tokens <= self.count_micro_batch_tokens(config):
            return None
        return MicroBatchShape(tokens, tokens, min(tokens, config.max_seq_len))

    def accumulates(self, config: TrainConfig) -> bool:
        """Returns whether a worker may need several micro-batches for a step."""
        num_groups = max(1, config.cluster.max_workers // config.training.sequence_parallel_size)
        num_examples = math.ceil(self.order.global_batch_size / num_groups)
        return self._count_max_tokens(config, num_examples) > self.count_micro_batch_tokens(config)

    def _knows_lengths(self, config: TrainConfig) -> bool:
        return self.is_complete and not config.objective.is_online

    def _find_mean_length(self) -> float:
        lengths = self.table.example_lengths
        return self.table.sum_weighted(lengths) / (self.table.sum_weighted(lengths > 0) or 1)

    def _count_max_tokens(self, config: TrainConfig, num_examples: int) -> int:
        """Returns the most tokens that `num_examples` examples can have. An example can have several sequences."""
        table = self.table
        if self._knows_lengths(config):
            starts = table.example_starts[:-1]
            sizes = np.add.reduceat(table.lengths.clip(max=self.find_longest(config)), starts)
            uses = np.ceil(table.weights.by_source).astype(int)[table.weights.sources[starts]]  # in one epoch
            return int(np.sort(sizes.repeat(uses))[-num_examples:].sum())
        num_sequences = int(np.diff(table.example_starts).max(initial=1))
        if config.rollout and config.objective.is_online:
            num_sequences = config.rollout.num_generations
        return num_examples * num_sequences * self.find_longest(config)


def choose_micro_batch_tokens(config: TrainConfig, table: TokenTable, *, on_gpu: bool) -> int:
    """Returns `micro_batch_tokens`, or else the smallest automatic size. On GPUs, the planner may raise that."""
    if config.training.micro_batch_tokens != "auto":
        return config.training.micro_batch_tokens
    longest = config.max_seq_len if config.objective.is_online else int(table.lengths.max(initial=0))
    largest_tree = 0 if on_gpu else min(int(table.example_lengths.max(initial=0)), round(_CPU_TREE_ROOM * longest))
    return max(MIN_AUTO_MICRO_BATCH_TOKENS, longest, largest_tree)
