"""Collects generation batches for online training: prompts -> rollouts -> rewards.

A generation batch has the rollouts for `rollout.steps_per_generation` steps:

1. trainer/callbacks/rollouts.py writes the weights, and calls `RolloutCollector.collect` in a thread of rank 0.
2. `EnginePool.generate` (pool.py) samples completions of the prompts. An agent or an environment (agents/runner.py)
   instead calls the model through a server that records the tokens (agents/server.py).
3. `CombinedRewards.score` (rewards.py) scores the rollouts.
4. Before each step, rank 0 saves its rollouts (records.py), and all ranks convert them to micro-batches (batches.py).
"""

import itertools
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import torch

from raylm.config.train import TrainConfig
from raylm.data.batching.reader import StepReader
from raylm.data.templates.resolve import find_reasoning_markers
from raylm.data.tokenization.source import locate_tokenizer
from raylm.data.tokenization.table import TokenTable
from raylm.rollouts.advantages import has_signal, penalize_length
from raylm.rollouts.agents.server import RolloutSequence
from raylm.rollouts.engine import PolicyWeights, Prompt, Rollout, RolloutRequest
from raylm.rollouts.groups import RolloutGroup, TrainerState
from raylm.rollouts.pool import EnginePool
from raylm.rollouts.rewards import CombinedRewards, CombinedScore
from raylm.rollouts.scores import Score, UnscoredLimit, describe_reward_sources, describe_rewards
from raylm.runs.events import Send

if TYPE_CHECKING:
    from ray.actor import ActorHandle


_MAX_RESAMPLING_ATTEMPTS = 3

ROLLOUT_SCHEMA = pa.schema(
    [
        ("step", pa.int32()),
        ("group", pa.int32()),
        ("sample", pa.int32()),
        ("path", pa.string()),
        ("row_number", pa.int64()),
        ("prompt_ids", pa.list_(pa.int32())),
        ("completion_ids", pa.list_(pa.int32())),
        ("log_probs", pa.list_(pa.float32())),
        ("weights_steps", pa.list_(pa.int32())),
        ("prompt", pa.large_string()),
        ("text", pa.large_string()),
        ("is_truncated", pa.bool_()),
        ("rewards", pa.list_(pa.float32())),
        ("reward", pa.float32()),
        ("status", pa.string()),
        ("problem", pa.string()),
        ("agent_failed", pa.bool_()),
    ]
)
"""Schema of a generation batch. It has one row per sequence of tokens, usually one per rollout.

step: the step (from 0) that trains on it.
group: number of the prompt in the generation batch.
sample: number of the rollout in its group.
path, row_number: file and row of the prompt, numbered as in `get_row_numbers`.
log_probs, weights_steps: see RolloutSequence.
rewards: reward of each source.
reward: their weighted sum, NaN without a reward.
status, problem: see Score.
agent_failed: whether the agent or the environment did not finish the conversation.
"""


@dataclass(frozen=True, slots=True)
class _ScoredGroup:
    """The scored rollouts of one prompt.

    Attributes:
        rows: Rows of ROLLOUT_SCHEMA, without `step` and `group`.
        scores: The score of each rollout.
    """

    rows: list[dict[str, Any]]
    scores: list[Score]


def fetch_prompts(table: TokenTable, indices: Sequence[int]) -> list[Prompt]:
    """Returns prompts of a table by index."""
    rows = table.stored.select(["input_ids", "row", "path", "index", "line"]).take(np.array(indices, np.int64))
    return [Prompt(*row.values()) for row in rows.to_pylist()]


class RolloutCollector:
    """Generates and scores the generation batches of a run. Used by rank 0."""

    def __init__(
        self,
        config: TrainConfig,
        send: Send,
        steps: StepReader,
        engines: "Sequence[ActorHandle]",
        evaluation: TokenTable | None = None,
    ) -> None:
        """Starts the processes of the reward sources.

        Args:
            send: Gets the reward sources' warnings.
            steps: The prompts of each step.
            engines: Actors of RolloutEngine.
            evaluation: Prompts of `data.eval`.
        """
        assert config.rollout is not None
        self._config = config
        self._rollout_config = config.rollout
        self._policy_gradient = config.objective.policy_gradient
        self._steps = steps
        self._evaluation = evaluation
        tokenizer = locate_tokenizer(config.model).load()
        self._engines = EnginePool(engines)
        markers = find_reasoning_markers(
            config.data.template, tokenizer, config.model.path, config.data.template_options
        )
        self._rewards = CombinedRewards(config.rollout.inherit_nodes(config.cluster), markers, send=send)
        max_ratio = config.rollout.max_unscored_ratio
        self._limit = UnscoredLimit(max_ratio, needs_rewards=config.objective.needs_rewards)
        self._evaluation_limit = UnscoredLimit(max_ratio, needs_rewards=config.objective.needs_rewards)
        self.progress = ""
        """Progress of the generation batch, such as `rollouts 120 of 512` or `rewards 3 of 64`."""
        self.seconds: dict[str, float] = {}
        """Seconds since the start by phase: weights, generation, rewards."""

    def start(self) -> torch.dtype:
        """Waits for the engines to start, and returns the dtype they expect for weights."""
        dtype = self._engines.start()
        return torch.float32 if self._config.method.merges else dtype

    def collect(self, number: int, weights: PolicyWeights) -> pa.Table:
        """Generates and scores a generation batch. Threads can collect different batches concurrently.

        A run that resumes partway through a batch gets only its remaining steps.

        Raises:
            ConfigError: Too many rollouts have no reward.
        """
        with self._measure("weights"):
            self._engines.load(weights)
        first_step = number * self._rollout_config.steps_per_generation
        candidates = range(max(first_step, weights.step), first_step + self._rollout_config.steps_per_generation)
        steps = list(itertools.takewhile(self._steps.has_step, candidates))
        indices: list[tuple[int, int]] = []
        prompts: list[Prompt] = []
        for step in steps:
            batch = self._steps.get_step(step)
            indices += [(step, index) for index in batch.rows.tolist()]
            prompts += fetch_prompts(batch.table, batch.rows.tolist())
        keys = [f"{step}:{index}" for step, index in indices]
        groups = self._generate_and_score(prompts, keys, weights, number)
        self._limit.check(number, [group.scores for group in groups])
        if self._policy_gradient and self._policy_gradient.dynamic_sampling:
            self._resample_zero_std_groups(groups, self._steps.get_table(steps[-1]), number, weights)
        self._engines.sleep()
        rows = []
        for group_number, ((step, _), group) in enumerate(zip(indices, groups, strict=True)):
            rows += [{**row, "step": step, "group": group_number} for row in group.rows]
        return pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)

    def evaluate(self, weights: PolicyWeights, num_steps: int) -> dict[str, float]:
        """Returns the rewards, lengths and unscored fractions of greedy rollouts on the validation prompts.

        Args:
            num_steps: The run's length.

        Raises:
            ConfigError: Too many rollouts have no reward.
        """
        assert self._evaluation is not None
        self._engines.load(weights)
        prompts = fetch_prompts(self._evaluation, range(len(self._evaluation.lengths)))
        rollouts = self._generate(prompts, None, weights)
        self._engines.sleep()
        combined = [first for (first,) in self._score(prompts, rollouts, TrainerState(weights.step, num_steps))]
        scores = [each.score for each in combined]
        self._evaluation_limit.check(weights.step, [[score] for score in scores])
        metrics = describe_rewards("eval", [score.reward for score in scores], [score.status for score in scores])
        return {
            **metrics,
            **describe_reward_sources("eval", self._rollout_config.reward_names, [each.by_source for each in combined]),
            "eval/completions/clipped_ratio": float(np.mean([rollout.is_truncated for (rollout,) in rollouts])),
            "eval/completions/mean_length": float(np.mean([rollout.num_tokens for (rollout,) in rollouts])),
        }

    def close(self) -> None:
        """Stops the engine and reward processes."""
        self._engines.close()
        self._rewards.close()

    @contextmanager
    def _measure(self, phase: str) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        finally:
            self.seconds[phase] = self.seconds.get(phase, 0.0) + time.perf_counter() - began

    def _generate_and_score(
        self, prompts: Sequence[Prompt], keys: Sequence[str], weights: PolicyWeights, number: int
    ) -> list[_ScoredGroup]:
        """Generates and scores rollouts for prompts in a generation batch, with one `RolloutRequest.key` per prompt."""
        with self._measure("generation"):
            groups = self._generate(prompts, keys, weights)
        with self._measure("rewards"):
            first_step = max(number * self._rollout_config.steps_per_generation, weights.step)
            state = TrainerState(first_step, self._steps.order.num_steps)
            combined_scores = self._score(prompts, groups, state)
        return [self._to_rows(*group) for group in zip(prompts, groups, combined_scores, strict=True)]

    def _to_rows(
        self, prompt: Prompt, rollouts: Sequence[Rollout], combined_scores: Sequence[CombinedScore]
    ) -> _ScoredGroup:
        """Converts the scored rollouts of a prompt to rows. Their rewards include the length penalty."""
        rewards = penalize_length(
            np.array([combined.score.reward for combined in combined_scores]),
            np.array([count_longest_turn(rollout) for rollout in rollouts]),
            max_tokens=self._rollout_config.completion_tokens,
            overlong_tokens=self._policy_gradient.overlong_tokens if self._policy_gradient else 0,
        )
        rows = []
        for sample, (rollout, combined) in enumerate(zip(rollouts, combined_scores, strict=True)):
            score_columns = {
                "sample": sample,
                "rewards": combined.by_source,
                "reward": rewards[sample],
                "status": combined.score.status.value,
                "problem": combined.score.problem.encode(errors="replace").decode(),  # Arrow refuses lone surrogates
            }
            rows += [score_columns | row for row in _build_rollout_rows(prompt, rollout)]
        return _ScoredGroup(rows, [combined.score for combined in combined_scores])

    def _generate(
        self, prompts: Sequence[Prompt], keys: Sequence[str] | None, weights: PolicyWeights
    ) -> list[list[Rollout]]:
        """Returns `rollout.num_generations` rollouts for each prompt or, without keys, the greedy one."""
        num_generations = self._rollout_config.num_generations if keys else 1
        requests_per_prompt = (
            num_generations if self._rollout_config.is_multi_turn else 1
        )  # a conversation is a request
        rollouts_per_request = num_generations // requests_per_prompt
        requests = []
        for index, prompt in enumerate(prompts):
            for part in range(requests_per_prompt):
                key = keys[index] if keys else None
                if requests_per_prompt > 1:
                    key = f"{key}:{part}"
                requests.append(RolloutRequest(prompt, key, rollouts_per_request))
        finished = {}
        for index, rollouts in self._engines.generate(weights, requests):
            finished[index] = rollouts
            self.progress = f"rollouts {len(finished) * rollouts_per_request} of {len(prompts) * num_generations}"
        groups: list[list[Rollout]] = [[] for _ in prompts]
        for index in range(len(requests)):
            groups[index // requests_per_prompt] += finished[index]
        return groups

    def _score(
        self, prompts: Sequence[Prompt], rollouts: Sequence[Sequence[Rollout]], state: TrainerState
    ) -> list[list[CombinedScore]]:
        groups = [
            RolloutGroup(
                prompt.row,
                [rollout.turns or rollout.text for rollout in group],
                [_list_sampled_ids(rollout) for rollout in group],
                [rollout.outcome for rollout in group if rollout.outcome],
                [rollout.calls for rollout in group],
            )
            for prompt, group in zip(prompts, rollouts, strict=True)
        ]
        return self._rewards.score(groups, state, self._set_progress)

    def _set_progress(self, progress: str) -> None:
        self.progress = progress

    def _resample_zero_std_groups(
        self, groups: list[_ScoredGroup], window: TokenTable, number: int, weights: PolicyWeights
    ) -> None:
        """Dynamic sampling: replaces equal-reward groups with groups for a window's other prompts. Source: DAPO,
        arXiv:2503.14476, section 3.2."""
        generator = np.random.default_rng([self._config.run.seed, number])
        scores = [group.scores for group in groups]  # also of the groups that are replaced
        for attempt in range(_MAX_RESAMPLING_ATTEMPTS):
            rewards = [list({row["sample"]: row["reward"] for row in group.rows}.values()) for group in groups]
            zero_std_groups = np.flatnonzero(~has_signal(np.array(rewards))).tolist()
            if not zero_std_groups:
                return
            indices = generator.choice(len(window.lengths), len(zero_std_groups)).tolist()
            drawn = self._generate_and_score(
                fetch_prompts(window, indices),
                [f"refill {number}:{attempt}:{index}" for index in zero_std_groups],
                weights,
                number,
            )
            scores += [group.scores for group in drawn]
            self._limit.check(number, scores)
            for index, group in zip(zero_std_groups, drawn, strict=True):
                groups[index] = group


def _build_rollout_rows(prompt: Prompt, rollout: Rollout) -> list[dict[str, Any]]:
    """Returns the part of ROLLOUT_SCHEMA that a rollout determines."""
    return [
        {
            "path": prompt.path,
            "row_number": max(prompt.line, prompt.row_index + 1),
            "prompt_ids": sequence.prompt_ids,
            "completion_ids": sequence.token_ids,
            "log_probs": sequence.log_probs,
            "weights_steps": sequence.weights_steps,
            "prompt": prompt.row,
            "text": rollout.text,
            "is_truncated": rollout.is_truncated,
            "agent_failed": bool(rollout.outcome and rollout.outcome.has_failed),
        }
        for sequence in rollout.sequences or [RolloutSequence([])]  # of an agent that failed at the start
    ]


def _list_sampled_ids(rollout: Rollout) -> list[int]:
    """Returns the tokens that the model has sampled, without the replies of an agent or environment."""
    return [
        token
        for sequence in rollout.sequences
        for token, step in zip(sequence.token_ids, sequence.weights_steps, strict=True)
        if step >= 0
    ]


def count_longest_turn(rollout: Rollout) -> int:
    """Returns the largest number of tokens that the model has sampled in one turn."""
    longest = 0
    for sequence in rollout.sequences:
        steps = np.concatenate([[-1], sequence.weights_steps, [-1]])
        borders = np.flatnonzero(steps < 0)
        longest = max(longest, int(np.diff(borders).max()) - 1)
    return longest
