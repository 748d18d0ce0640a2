"""Policy gradients against enumerated completions of a small model, and the micro-batches of a step."""

import math
from dataclasses import replace
from itertools import product
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import log_softmax
from transformers import PreTrainedConfig

from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, ObjectiveConfig, PolicyGradientSettings
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, RolloutInputs
from raylm.data.batching.micro_batches import PackingOptions
from raylm.data.schema import IGNORE_INDEX
from raylm.models.structure import LogitTransform
from raylm.objectives.build import make_objective
from raylm.objectives.policy_gradient import PolicyGradientObjective
from raylm.rollouts.batches import build_step_batches
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from tests.support.settings import PLAIN_FULL

VOCABULARY = 6
WIDTH = 5
COMPLETIONS = torch.tensor(list(product(range(VOCABULARY), repeat=2)))
"""All completions of two tokens, (36, 2)."""
ON_POLICY = torch.ones(COMPLETIONS.numel(), dtype=torch.bool)
POLICIES = [name for name, spec in OBJECTIVES.items() if isinstance(spec.defaults, PolicyGradientSettings)]


class TinyPolicy(nn.Module):
    """The distribution of the second token depends on the first. In double precision, with capped logits."""

    logit_transform = LogitTransform(cap=2.0)

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.states = nn.Parameter(torch.randn(1 + VOCABULARY, WIDTH, dtype=torch.float64))
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False, dtype=torch.float64)

    def get_output_embeddings(self) -> nn.Linear:
        return self.head

    def hidden(self) -> Tensor:
        """States that predict the two tokens of each completion, (72, width)."""
        return self.states[
            torch.stack([torch.zeros(len(COMPLETIONS), dtype=torch.int64), 1 + COMPLETIONS[:, 0]], 1)
        ].flatten(0, 1)

    def logits(self) -> Tensor:
        return 2 * torch.tanh(self.head(self.hidden()) / 2)

    def log_probs(self, temperature: float = 1.0) -> Tensor:
        """Of each token of each completion, (36, 2)."""
        return log_softmax(self.logits() / temperature, -1).gather(1, COMPLETIONS.view(-1, 1)).view(-1, 2)


def batch_of_all(samples: RolloutInputs) -> PackedBatch:
    labels = COMPLETIONS.flatten()
    lengths = torch.full((len(COMPLETIONS),), 2)
    return PackedBatch(
        torch.zeros(1, len(labels), dtype=torch.int64),
        labels[None],
        labels,
        lengths,
        len(labels),
        rollout_inputs=samples,
    )


def gradient(value: Tensor, policy: TinyPolicy) -> Tensor:
    return torch.cat([part.flatten() for part in torch.autograd.grad(value, list(policy.parameters()))])


def per_token(values: Tensor) -> Tensor:
    return values.detach().repeat_interleave(2)


@pytest.mark.parametrize("name", POLICIES)
def test_the_expected_gradient_is_that_of_the_expected_reward(name: str) -> None:
    policy = TinyPolicy(0)
    rewards = torch.randn(len(COMPLETIONS), dtype=torch.float64)
    log_probs = policy.log_probs(temperature=0.6)
    probabilities = log_probs.sum(1).exp()
    expected = gradient(-(probabilities * rewards).sum(), policy)
    samples = RolloutInputs(log_probs.detach().flatten(), per_token(rewards), per_token(probabilities), ON_POLICY)
    objective = PolicyGradientObjective(ObjectiveConfig(name=name).settings, temperature=0.6)
    loss = objective(policy, policy.hidden(), batch_of_all(samples))[0]
    torch.testing.assert_close(gradient(loss, policy), expected, rtol=1e-5, atol=1e-6)


def test_the_gradient_of_the_kl_term_is_that_of_the_divergence_at_each_token() -> None:
    policy = TinyPolicy(0)
    first = TinyPolicy(1)
    log_probs = policy.log_probs()
    reference = first.log_probs().detach()
    logits = log_softmax(policy.logits(), -1)
    before = log_softmax(first.logits(), -1).detach()
    divergences = (logits.exp() * (logits - before)).sum(-1).view(-1, 2)
    prefixes = torch.stack([torch.ones(len(COMPLETIONS)), log_probs[:, 0].detach().exp()], 1) / torch.tensor(
        [36.0, 6.0]
    )
    expected = gradient((prefixes * divergences).sum(), policy)
    weights = log_probs.detach().sum(1).exp()
    samples = RolloutInputs(
        log_probs.detach().flatten(), torch.zeros(72), per_token(weights), ON_POLICY, reference.flatten()
    )
    objective = PolicyGradientObjective(PolicyGradientSettings(kl_weight=1.0), temperature=1.0)
    loss, *metrics = objective(policy, policy.hidden(), batch_of_all(samples))
    torch.testing.assert_close(gradient(loss, policy), expected, rtol=1e-5, atol=1e-6)
    assert dict(zip(objective.metrics, metrics, strict=True))["sampling_logp_difference"] < 1e-5


@pytest.mark.parametrize(
    ("settings", "ratio", "advantage", "expected"),
    [
        ({"name": "grpo"}, 1.5, 1.0, -1.2),  # limited, no gradient
        ({"name": "grpo"}, 1.5, -1.0, 1.5),
        ({"name": "grpo"}, 0.5, -1.0, 0.8),
        ({"name": "dapo"}, 1.5, 1.0, -1.28),
        ({"name": "gspo"}, 1.5, 1.0, -1.0004),
        ({"name": "cispo"}, 9.0, 1.0, -5 * math.log(0.9)),
        ({"name": "raft"}, 9.0, 1.0, -math.log(0.9)),
    ],
)
def test_ratios_are_limited_as_in_the_papers(
    settings: dict[str, Any], ratio: float, advantage: float, expected: float
) -> None:
    head = nn.Linear(1, 2, bias=False)
    head.weight.data = torch.tensor([[math.log(9.0)], [0.0]])  # probability 0.9 of token 0
    causal = SimpleNamespace(config=PreTrainedConfig(), get_output_embeddings=lambda: head)
    samples = RolloutInputs(*(torch.tensor([value]) for value in (math.log(0.9 / ratio), advantage, 1.0, False)))
    labels = torch.tensor([0, IGNORE_INDEX])
    batch = PackedBatch(
        torch.zeros(1, 2, dtype=torch.int64), torch.zeros(1, 2), labels, torch.tensor([2]), 1, rollout_inputs=samples
    )
    objective = PolicyGradientObjective(ObjectiveConfig(**settings).settings, temperature=1.0)
    assert objective(causal, torch.ones(2, 1), batch)[0].item() == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize("name", POLICIES)
def test_an_engines_mismatch_is_a_capped_weight_and_clips_nothing(name: str) -> None:
    policy = TinyPolicy(0)
    advantages = per_token(torch.randn(len(COMPLETIONS), dtype=torch.float64))
    mismatch = per_token(torch.tensor([0.5, 1.01, 9.0] * 12))
    weights = 1 if name == "raft" else per_token(torch.tensor([0.5, 1.01, 3.0] * 12))
    log_probs = policy.log_probs().flatten()
    expected = gradient(-(weights * advantages * log_probs).sum(), policy)
    samples = RolloutInputs(log_probs.detach() - mismatch.log(), advantages, torch.ones(72), ON_POLICY)
    objective = PolicyGradientObjective(ObjectiveConfig(name=name).settings, temperature=1.0)
    loss, num_clipped, difference, _ = objective(policy, policy.hidden(), batch_of_all(samples))
    torch.testing.assert_close(gradient(loss, policy), expected, rtol=1e-4, atol=1e-4)
    assert num_clipped == 0
    assert difference.item() == pytest.approx(mismatch.log().abs().sum().item(), rel=1e-4)


def make_round(rewards: list[list[float]], *, truncated: tuple[int, int] = (-1, -1)) -> pa.Table:
    """A generation batch of one step. Prompt p has p + 2 tokens, and its completion c has c + 1 tokens."""
    rows = [
        {
            "step": 0,
            "group": prompt,
            "sample": completion,
            "prompt_ids": list(range(10, 12 + prompt)),
            "completion_ids": [100 + prompt] * (completion + 1),
            "log_probs": [-1.0 - completion] * (completion + 1),
            "weights_steps": [0] * (completion + 1),
            "is_truncated": (prompt, completion) == truncated,
            "reward": reward,
        }
        for prompt, group in enumerate(rewards)
        for completion, reward in enumerate(group)
    ]
    return pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)


def config_of(name: str, *overrides: str) -> TrainConfig:
    base = {
        **PLAIN_FULL,
        "model.path": "m",
        "data": {"train": "p", "max_seq_len": 16},
        "training.micro_batch_tokens": 16,
        "objective.name": name,
        "rollout": {"rewards": "a.py:f", "max_tokens": 4, "num_generations": 3},
    }
    return load_config(TrainConfig, base, overrides)


def build_batches(
    table: pa.Table, config: TrainConfig, *, rank: int = 0, world_size: int = 1, shares_prefixes: bool = False
) -> list[PackedBatch]:
    options = PackingOptions(config.training.micro_batch_limit, shares_prefixes=shares_prefixes, world_size=world_size)
    return build_step_batches(table, 0, config, options, rank=rank)


NAN = math.nan


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("rloo", [1 / 36] * 6),  # 9 completions of at most 4 tokens
        ("gspo", [1 / 9, 1 / 18, 1 / 18, 1 / 27, 1 / 27, 1 / 27]),
        ("grpo", [1 / 18] * 6),
        ("cispo", [1 / 18] * 6),  # 9 completions with 18 tokens
    ],
)
def test_weights_average_over_all_completions_of_a_step(name: str, expected: list[float]) -> None:
    table = make_round([[1, 0, 0], [1, 1, 1], [NAN, 1, 1]])
    [batch] = build_batches(table, config_of(name))
    assert batch.rollout_inputs is not None
    assert len(batch.rows) == 3  # the others have no gradient
    torch.testing.assert_close(batch.rollout_inputs.weights / batch.loss_tokens, torch.tensor(expected))
    assert batch.rollout_inputs.log_probs.tolist() == [-1, -2, -2, -3, -3, -3]
    assert batch.labels[batch.labels >= 0].tolist() == [100] * 6


@pytest.mark.parametrize(
    ("name", "expected"),
    [("dr_grpo", [2 / 3, -1 / 3, -1 / 3]), ("rloo", [1, -1 / 2, -1 / 2]), ("grpo", [1.1545, -0.5773, -0.5773])],
)
def test_the_objective_determines_the_advantages(name: str, expected: list[float]) -> None:
    [batch] = build_batches(make_round([[1, 0, 0]]), config_of(name))
    assert batch.rollout_inputs is not None
    assert batch.rollout_inputs.advantages[[0, 1, 3]].tolist() == pytest.approx(expected, abs=1e-4)


def test_a_conversation_of_two_sequences_weighs_as_much_as_one() -> None:
    """The second one has another prompt, because an agent has shortened its history."""
    table = make_round([[1, 0, 0]])
    more = table.slice(2, 1).to_pylist()[0] | {"prompt_ids": [10, 11, 12], "weights_steps": [0, -1, 0]}
    [batch] = build_batches(
        pa.concat_tables([table, pa.Table.from_pylist([more], ROLLOUT_SCHEMA)]),
        config_of("gspo"),
        shares_prefixes=True,
    )
    assert batch.rollout_inputs is not None
    assert batch.rollout_inputs.advantages[3:].tolist() == pytest.approx([-0.5773] * 5, abs=1e-4)
    weights = batch.rollout_inputs.weights / batch.loss_tokens
    torch.testing.assert_close(weights, torch.tensor([1 / 3, 1 / 6, 1 / 6, *[1 / 15] * 5]))


def test_truncated_completions_can_be_masked() -> None:
    table = make_round([[1, 0, 0]], truncated=(0, 2))
    [batch] = build_batches(table, config_of("dapo"))
    assert batch.rollout_inputs is not None
    torch.testing.assert_close(batch.rollout_inputs.weights / batch.loss_tokens, torch.full((3,), 1 / 3))


def test_online_dpo_gets_the_best_and_the_worst_completion() -> None:
    table = make_round([[0.5, 0, 1], [1, 1, 1], [NAN, 0, 1]])
    [batch] = build_batches(table, config_of("online_dpo"), shares_prefixes=True)
    chosen = [ids.tolist() for ids in batch.input_ids[0].split(batch.seq_lengths.tolist())]
    first = [10, 11]
    last = [10, 11, 12, 13]
    assert chosen == [first + [100] * 3, first + [100] * 2, last + [102] * 3, last + [102] * 2]
    assert (len(batch.margins_or_labels), batch.digests.tolist(), batch.rollout_inputs) == (2, [0, 1], None)


@pytest.mark.parametrize("world_size", [1, 2, 5])
def test_all_ranks_get_the_same_number_of_micro_batches(world_size: int) -> None:
    table = make_round([[1, 0, 0], [1, 0, 0], [0, 0, 1]])
    ranks = [build_batches(table, config_of("grpo"), rank=rank, world_size=world_size) for rank in range(world_size)]
    assert len({len(batches) for batches in ranks}) == 1
    assert sum(batch.loss_tokens for batches in ranks for batch in batches) == 18
    assert all(batch.num_tokens <= 3 * 16 for batches in ranks for batch in batches)


@pytest.mark.parametrize("name", ["grpo", "online_distill"])
@pytest.mark.parametrize(
    ("first_tokens", "shares_prefixes", "expected"),
    [
        ([5, 5, 5], False, [11, 12, 13]),
        ([5, 5, 5], True, [16]),
        ([5, 5, 6], True, [13, 13]),  # an agent has sent another prompt
    ],
)
def test_a_micro_batch_computes_no_more_tokens_than_its_limit(
    name: str, first_tokens: list[int], shares_prefixes: bool, expected: list[int]
) -> None:
    """Prompts of 10 tokens, completions of 1 to 3, and micro-batches of 16."""
    rows = [
        row | {"prompt_ids": [token] * 10, "completion_ids": [100 + row["sample"]] * len(row["completion_ids"])}
        for row, token in zip(make_round([[1, 0, 0]]).to_pylist(), first_tokens, strict=True)
    ]
    config = config_of(name, *["objective.teacher=t"] * (name == "online_distill"))
    table = pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)
    batches = build_batches(table, config, shares_prefixes=shares_prefixes)
    assert sorted(batch.num_computed_tokens for batch in batches) == expected


@pytest.mark.parametrize(("num_rollouts", "expected"), [(64, [64]), (65, [64, 1])])
def test_equal_rollouts_are_limited_by_their_labels(num_rollouts: int, expected: list[int]) -> None:
    """Sequences of 44 + 1 tokens, and micro-batches of 64. Any number of them are only 45 computed tokens."""
    one_token = {"completion_ids": [100], "log_probs": [-1.0], "weights_steps": [0]}
    first = make_round([[1, 0]]).to_pylist()[0] | one_token | {"prompt_ids": [5] * 44}
    rows = [first | {"sample": sample, "reward": float(sample == 0)} for sample in range(num_rollouts)]
    config = config_of("grpo", "data.max_seq_len=64", "training.micro_batch_tokens=64")
    table = pa.Table.from_pylist(rows, ROLLOUT_SCHEMA)
    batches = build_batches(table, config, shares_prefixes=True)
    assert [len(batch.seq_lengths) for batch in batches] == expected


def test_distillation_skips_failed_conversations_but_not_failed_rewards() -> None:
    rows = [
        row | {"status": "failed", "agent_failed": row["sample"] == 1} for row in make_round([[NAN] * 3]).to_pylist()
    ]
    config = config_of("online_distill", "objective.teacher=t")
    [batch] = build_batches(pa.Table.from_pylist(rows, ROLLOUT_SCHEMA), config)
    assert batch.seq_lengths.tolist() == [3, 5]


def test_a_step_without_differences_has_no_labels() -> None:
    [batch] = build_batches(make_round([[1, 1, 1]]), config_of("grpo"))
    assert batch.loss_tokens == 0
    policy = TinyPolicy(0)
    result = make_objective(config_of("grpo"))(policy, policy.states[:1], replace(batch))
    assert result.tolist() == [0, 0, 0, 0]
