"""Rounds of online training: prompts -> answers -> rewards -> a file.

The steps of a round:

1. `Rollouts.before_step` (callbacks/rollouts.py) writes the weights, and calls `RolloutCollector.make` in a thread of
rank 0. 2. `Engines.answer` (engine.py) samples answers to the prompts. With an agent or an environment, a program
(rollouts/agents/runner.py) talks to the model at an endpoint that records the tokens (rollouts/agents/server.py). 3.
`Rewards.score` (rewards.py) rates the answers. 4. `make` writes them to `rollouts/` in the run directory. 5.
`build_step_batches` (batches.py) converts them to the micro-batches of each step, on all ranks.

A resumed run reads the file, so it repeats its steps exactly and generates no answer twice. The cost is about 12 bytes
per token on disk. Each answer is written to a file `partial-…` as soon as it is complete, until the round is, so
neither a killed run nor a failed reward function loses any. A resumed run rates these answers again, and repeats the
conversations that have failed. Rounds of other code or other weights are set aside before it starts (origin.py).
"""

import hashlib
import itertools
import json
import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from pyarrow import feather

from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.prompts import collect_reasoning_markers
from raylm.data.tokenization.table import TokenTable
from raylm.errors import CheckpointError
from raylm.objectives.load import locate_tokenizer
from raylm.rollouts.advantages import has_signal, penalize_length
from raylm.rollouts.agents.runner import AgentOutcome
from raylm.rollouts.agents.server import RolloutSequence
from raylm.rollouts.engine import EnginePool, PolicyWeights, Prompt, Rollout, RolloutRequest
from raylm.rollouts.rewards import CombinedRewards, CombinedScore, RolloutGroup, TrainerState, score_outcome
from raylm.rollouts.scores import Score, Status, UnscoredLimit, describe_rewards
from raylm.utils.files import write_atomically
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

_REFILL_ATTEMPTS = 3

ROLLOUT_SCHEMA = pa.schema(
    [
        ("step", pa.int32()),
        ("group", pa.int32()),
        ("sample", pa.int32()),
        ("location", pa.string()),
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
        ("attempt", pa.int32()),
    ]
)
"""One row per sequence of tokens, usually one per answer. `step`: the step (from 0) that trains on it. `group`: number
of the prompt in the round. `sample`: number of the answer to the prompt. `location`: file and row of the prompt.
`log_probs`, `weights_steps`: see Tokens. `rewards`: of each source. `reward`: their weighted sum, NaN without a
reward. `status`, `problem`: see Score. `agent_failed`: the agent or the environment did not finish the
conversation. `attempt`: number of the start of the run that has generated it (runs/attempts.py)."""


@dataclass(frozen=True, slots=True)
class _Sampled:
    """The answers to a prompt. rows: of ROLLOUT_SCHEMA, without `step` and `group`. scores: of each answer."""

    rows: list[dict[str, Any]]
    scores: list[Score]


def fetch_prompts(table: TokenTable, indices: Sequence[int]) -> list[Prompt]:
    """Returns prompts of a dataset by index."""
    import ray

    blocks = {int(block): ray.get(table.refs[int(block)]) for block in np.unique(table.blocks[list(indices)])}
    rows = [blocks[int(table.blocks[index])].slice(int(table.positions[index]), 1) for index in indices]
    return [Prompt(*(row[name][0].as_py() for name in ("location", "input_ids", "row"))) for row in rows]


class RolloutCollector:
    """Makes the rounds of a run. Used by rank 0."""

    def __init__(
        self,
        config: TrainConfig,
        folder: Path,
        prompts: TokenTable,
        plan: BatchOrder,
        engines: Sequence[Any],
        evaluation: TokenTable | None = None,
        *,
        attempt: int = 0,
    ) -> None:
        """folder: for the recorded rounds. plan: the prompts of each step. engines: actors of RolloutEngine, or none if
        all rounds are recorded.
        evaluation: prompts of `data.eval`. attempt: number of this start of the run."""
        assert config.rollout is not None
        self._config = config
        self._section = config.rollout
        self._policy_gradient = config.objective.policy_gradient
        self._folder = folder
        self._prompts = prompts
        self._plan = plan
        self._has_engines = bool(engines)
        self._evaluation = evaluation
        self._attempt = attempt
        if engines:
            tokenizer = locate_tokenizer(config.model).load()
            self._engines = EnginePool(engines)
            markers = collect_reasoning_markers(tokenizer, config.model.path, config.data)
            self._rewards = CombinedRewards(config.rollout, markers, run_dir=folder.parent)
        max_share = config.rollout.max_unscored_ratio
        self._limit = UnscoredLimit(max_share, needs_rewards=config.objective.needs_rewards)
        self._evaluation_limit = UnscoredLimit(max_share, needs_rewards=config.objective.needs_rewards)
        self.progress = ""
        """What the round has reached, such as `answers 120 of 512` or `rewards 3 of 64`."""
        self.seconds: dict[str, float] = {}
        """Seconds since the start by phase: weights, generation, rewards."""

    def start(self) -> torch.dtype:
        """Waits until the engines have started. Returns the data type in which they need the trained weights."""
        dtype = self._engines.start() if self._has_engines else torch.float32
        return torch.float32 if self._config.method.merges else dtype

    def recorded(self, number: int) -> pa.Table:
        """Returns the recorded steps of a round."""
        replay = self._section.replay
        path = (Path(replay) / "rollouts" if replay else self._folder) / _file_name(number)
        table = feather.read_table(path) if path.is_file() else ROLLOUT_SCHEMA.empty_table()
        return table if table.column_names == ROLLOUT_SCHEMA.names else _convert(table, self._section.num_generations)

    def make(self, number: int, weights: PolicyWeights) -> pa.Table:
        """Generates, rewards and records a round, or the steps that its record lacks. Several threads can make rounds.

        Raises ConfigError if too many answers have no reward, and CheckpointError with `rollout.replay`.
        """
        if self._section.replay:
            recorded = set(self.recorded(number)["step"].to_pylist())
            count = next(
                step for step in itertools.count(number * self._section.steps_per_generation) if step not in recorded
            )
            raise CheckpointError(
                self._section.replay,
                f"has the answers of {format_count(count, 'step')}, fewer than this run.",
                f"Set training.max_steps={count}, and continue with training.resume=auto.",
            )
        with self._timed("weights"):
            self._engines.load(weights)
        first = number * self._section.steps_per_generation
        steps = range(first, min(first + self._section.steps_per_generation, self._plan.num_steps))
        known = self.recorded(number)
        size = self._plan.global_batch_size
        missing = [step for step in steps if step not in known["step"].to_pylist()]
        indices = [(step, index) for step in missing for index in self._plan.get_sequences(step, 0, size)[1].tolist()]
        self._folder.mkdir(parents=True, exist_ok=True)
        keys = [f"{step}:{index}" for step, index in indices]
        groups = self._sample([index for _, index in indices], keys, weights, number)
        self._limit.check(number, [group.scores for group in groups])
        if self._policy_gradient and self._policy_gradient.dynamic_sampling:
            self._refill(groups, number, weights)
        self._engines.rest()
        rows = [
            {**row, "step": step, "group": group, "attempt": self._attempt}
            for group, ((step, _), answers) in enumerate(zip(indices, groups, strict=True), known.num_rows)
            for row in answers.rows
        ]
        table = pa.concat_tables([known, pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)])
        sink = pa.BufferOutputStream()
        feather.write_feather(table, sink, compression="zstd")
        write_atomically(self._folder / _file_name(number), sink.getvalue().to_pybytes())
        for path in self._folder.glob(f"partial-{number:06d}-*"):
            path.unlink()
        return table

    def evaluate(self, weights: PolicyWeights, num_steps: int) -> dict[str, float]:
        """Returns the mean reward and length of the most likely answers to the evaluation prompts, and the fractions
        without a reward. num_steps: of the run. Raises ConfigError if too many answers have no reward."""
        assert self._evaluation is not None
        self._engines.load(weights)
        prompts = fetch_prompts(self._evaluation, range(len(self._evaluation.lengths)))
        answers = self._answer(prompts, None, weights)
        self._engines.rest()
        scores = [rating.score for (rating,) in self._rate(prompts, answers, TrainerState(weights.step, num_steps))]
        self._evaluation_limit.check(weights.step, [[score] for score in scores])
        metrics = describe_rewards("eval", [score.reward for score in scores], [score.status for score in scores])
        return {**metrics, "eval/completions/mean_length": float(np.mean([answer.num_tokens for (answer,) in answers]))}

    def close(self) -> None:
        """Ends the processes of engines and rewards."""
        if self._has_engines:
            self._engines.close()
            self._rewards.close()

    @contextmanager
    def _timed(self, phase: str) -> Iterator[None]:
        began = time.perf_counter()
        try:
            yield
        finally:
            self.seconds[phase] = self.seconds.get(phase, 0.0) + time.perf_counter() - began

    def _sample(
        self, indices: Sequence[int], keys: Sequence[str], weights: PolicyWeights, number: int
    ) -> list[_Sampled]:
        """Returns the answers to prompts of a round with their rewards. keys: see Request."""
        prompts = fetch_prompts(self._prompts, indices)
        digest = hashlib.blake2b(repr((indices, keys)).encode(), digest_size=8).hexdigest()
        with self._timed("generation"):
            groups = self._answer(prompts, keys, weights, self._folder / f"partial-{number:06d}-{digest}.jsonl")
        with self._timed("rewards"):
            state = TrainerState(number * self._section.steps_per_generation, self._plan.num_steps)
            ratings = self._rate(prompts, groups, state)
        return [self._to_rows(*group) for group in zip(prompts, groups, ratings, strict=True)]

    def _to_rows(self, prompt: Prompt, answers: Sequence[Rollout], ratings: Sequence[CombinedScore]) -> _Sampled:
        """Converts the rated answers to a prompt to rows. Their rewards include the penalty for long answers."""
        rewards = penalize_length(
            np.array([rating.score.reward for rating in ratings]),
            np.array([count_longest_turn(answer) for answer in answers]),
            max_tokens=self._section.max_tokens,
            overlong_tokens=self._policy_gradient.overlong_tokens if self._policy_gradient else 0,
        )
        rows = []
        for sample, (answer, rating) in enumerate(zip(answers, ratings, strict=True)):
            rated = {
                "sample": sample,
                "rewards": rating.by_source,
                "reward": rewards[sample],
                "status": rating.score.status.value,
                "problem": rating.score.problem.encode(errors="replace").decode(),  # Arrow refuses lone surrogates
            }
            rows += [rated | row for row in _describe(prompt, answer)]
        return _Sampled(rows, [rating.score for rating in ratings])

    def _answer(
        self, prompts: Sequence[Prompt], keys: Sequence[str] | None, weights: PolicyWeights, log: Path | None = None
    ) -> list[list[Rollout]]:
        """Returns `rollout.num_generations` answers to each prompt or, without keys, the most likely one. Programs have
        a conversation for each answer. log: file for complete answers, from which a repeated call continues."""
        samples = self._section.num_generations if keys else 1
        parts = samples if self._section.is_multi_turn else 1
        requests = [
            RolloutRequest(
                prompt, (f"{keys[place]}:{part}" if parts > 1 else keys[place]) if keys else None, samples // parts
            )
            for place, prompt in enumerate(prompts)
            for part in range(parts)
        ]
        logged = _read_answers(log) if log else {}
        found = {place: answers for place, answers in logged.items() if not any(map(self._must_repeat, answers))}
        missing = [place for place in range(len(requests)) if place not in found]
        with log.open("a") if log else nullcontext() as file:
            for place, answers in self._engines.answer(weights, [requests[place] for place in missing]):
                found[missing[place]] = answers
                self.progress = f"answers {len(found) * samples // parts} of {len(prompts) * samples}"
                if file:
                    file.write("\n" + json.dumps([missing[place], answers], default=str))
                    file.flush()
        return [
            [answer for part in range(parts) for answer in found[place * parts + part]] for place in range(len(prompts))
        ]

    def _must_repeat(self, answer: Rollout) -> bool:
        """Whether a program has left its conversation without a reward, so that rating it again cannot help."""
        if answer.outcome is None:
            return False
        score = score_outcome(answer.outcome)
        is_only_source = self._config.objective.needs_rewards and not self._section.rewards
        return score.is_error or (is_only_source and score.status == Status.NO_OPINION)

    def _rate(
        self, prompts: Sequence[Prompt], answers: Sequence[Sequence[Rollout]], state: TrainerState
    ) -> list[list[CombinedScore]]:
        groups = [
            RolloutGroup(
                prompt.row,
                [answer.turns or answer.text for answer in group],
                [_sampled_ids(answer) for answer in group],
                [answer.outcome for answer in group if answer.outcome],
            )
            for prompt, group in zip(prompts, answers, strict=True)
        ]
        return self._rewards.score(groups, state, self._set_progress)

    def _set_progress(self, progress: str) -> None:
        self.progress = progress

    def _refill(self, groups: list[_Sampled], number: int, weights: PolicyWeights) -> None:
        """Replaces groups with equal rewards by those of other prompts. Source: DAPO, arXiv:2503.14476, section 3.2."""
        draw = np.random.default_rng([self._config.run.seed, number])
        scores = [group.scores for group in groups]  # also of the groups that are replaced
        for attempt in range(_REFILL_ATTEMPTS):
            rewards = [list({row["sample"]: row["reward"] for row in group.rows}.values()) for group in groups]
            flat = np.flatnonzero(~has_signal(np.array(rewards))).tolist()
            if not flat:
                return
            indices = draw.choice(len(self._prompts.lengths), len(flat)).tolist()
            drawn = self._sample(indices, [f"refill {number}:{attempt}:{place}" for place in flat], weights, number)
            scores += [group.scores for group in drawn]
            self._limit.check(number, scores)
            for place, group in zip(flat, drawn, strict=True):
                groups[place] = group


def _describe(prompt: Prompt, answer: Rollout) -> list[dict[str, Any]]:
    """Returns the part of ROLLOUT_SCHEMA that an answer determines."""
    return [
        {
            "location": prompt.place,
            "prompt_ids": tokens.prompt_ids,
            "completion_ids": tokens.token_ids,
            "log_probs": tokens.log_probs,
            "weights_steps": tokens.weights_steps,
            "prompt": prompt.row,
            "text": answer.text,
            "is_truncated": answer.is_truncated,
            "agent_failed": bool(answer.outcome and answer.outcome.has_failed),
        }
        for tokens in answer.sequences or [RolloutSequence([])]  # of a program that failed at the start
    ]


def _sampled_ids(answer: Rollout) -> list[int]:
    """Returns the tokens that the model has sampled, without the replies of a program."""
    return [
        token
        for tokens in answer.sequences
        for token, step in zip(tokens.token_ids, tokens.weights_steps, strict=True)
        if step >= 0
    ]


def count_longest_turn(answer: Rollout) -> int:
    """Returns the largest number of tokens that the model has sampled at a time."""
    steps = [np.concatenate([[-1], tokens.weights_steps, [-1]]) for tokens in answer.sequences]
    return max((int(np.diff(np.flatnonzero(one < 0)).max()) - 1 for one in steps), default=0)


def _read_answers(log: Path) -> dict[int, list[Rollout]]:
    """Returns the complete answers of a file by their places. A kill can leave an incomplete line."""
    found = {}
    for line in log.read_text().split("\n")[1:] if log.is_file() else ():
        try:
            place, answers = json.loads(line)
        except ValueError:
            continue
        found[place] = [
            Rollout(
                [RolloutSequence(*one) for one in tokens], text, is_truncated, turns, outcome and AgentOutcome(*outcome)
            )
            for tokens, text, is_truncated, turns, outcome in answers
        ]
    return found


def _convert(table: pa.Table, samples: int) -> pa.Table:
    """Converts a round of an earlier version. Columns that it cannot know are null."""
    rows = table.to_pylist()
    for place, row in enumerate(rows):
        is_sampled = row.get("is_sampled") or [True] * len(row["completion_ids"])
        step = row.get("weights_step") or 0
        row.setdefault("sample", place % samples)
        row.setdefault("weights_steps", [step if mask else -1 for mask in is_sampled])
    return pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)


def _file_name(number: int) -> str:
    return f"batch-{number:06d}.feather"
