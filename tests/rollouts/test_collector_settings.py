"""How a run's settings shape its generation batches. test_collector.py adds Ray's processes."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from raylm.data.batching.reader import StepReader
from raylm.errors import UnscoredError
from raylm.rollouts.agents.protocol import AgentOutcome
from raylm.rollouts.agents.server import RolloutSequence
from raylm.rollouts.collector import RolloutCollector
from raylm.rollouts.engine import PolicyWeights, Rollout, RolloutRequest
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from tests.data.support import write_rows
from tests.rollouts.support import LocalScorers
from tests.support.history import discard
from tests.trainer.support import make_config

FUNCTIONS = """
def length(completion_ids, number, trainer_state):
    return [100 * trainer_state.global_step + 10 * number[0] + len(ids) for ids in completion_ids]

def tied_at_first(completion_ids, number):
    return [number[0] * len(ids) for ids in completion_ids]

def failing_at_first(number):
    return [1 / each for each in number]

def agent(prompt, number): ...
"""
WEIGHTS = PolicyWeights(0, Path("weights"))


class Engines:
    """Stands in for EnginePool. A request's rollouts have 1, 2, 3… tokens, and the last request finishes first."""

    def __init__(self) -> None:
        self.keys: list[str | None] = []
        self.loaded: PolicyWeights | None = None

    def load(self, weights: PolicyWeights) -> None:
        self.loaded = weights

    def sleep(self) -> None:
        self.loaded = None

    def generate(
        self, weights: PolicyWeights, requests: Sequence[RolloutRequest]
    ) -> Iterator[tuple[int, list[Rollout]]]:
        assert self.loaded == weights
        for index, request in reversed(list(enumerate(requests))):
            self.keys.append(request.key)
            lengths = range(1, request.num_generations + 1)
            sequences = [RolloutSequence(request.prompt.ids, [5] * n, [-1.0] * n, [weights.step] * n) for n in lengths]
            yield index, [Rollout([one], request.prompt.row, len(one.token_ids) == 3) for one in sequences]


Start = Callable[..., tuple[RolloutCollector, Engines]]


@pytest.fixture
def start(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Starts a collector for eight numbered prompts in file order, two per step, with three rollouts each."""
    engines = Engines()
    monkeypatch.setattr("raylm.rollouts.collector.EnginePool", lambda actors: engines)
    monkeypatch.setattr("raylm.rollouts.rewards.ScorerPool", LocalScorers)
    (tmp_path / "graders.py").write_text(FUNCTIONS)
    file = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"q{number}", "number": number} for number in range(8)])

    def start_collector(function: str, *overrides: str) -> tuple[RolloutCollector, Engines]:
        settings = ["objective.name=grpo", f"data.train={file}", f"data.eval={file}", "shuffle=false"]
        settings += [f"rollout.rewards={tmp_path}/graders.py:{function}", "num_generations=3", "rollout.max_tokens=3"]
        config = make_config(tiny_model_dir, tmp_path, *settings, "global_batch_size=2", *overrides)
        data = prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
        return RolloutCollector(config, discard, StepReader(data.table, data.order), [], data.prompts), engines

    return start_collector


@pytest.mark.parametrize(
    ("weights_step", "numbers", "bonus"), [(0, [4, 5, 6, 7], 200), (3, [6, 7], 300)], ids=["ahead", "resumed"]
)
def test_a_batch_has_a_scored_group_for_each_prompt_of_its_remaining_steps(
    weights_step: int, numbers: list[int], bonus: int, start: Start
) -> None:
    collector, engines = start("length", "steps_per_generation=2")
    table = collector.collect(1, WEIGHTS._replace(step=weights_step))
    names = ["step", "group", "sample", "row_number", "reward", "is_truncated"]
    assert [tuple(row.values()) for row in table.select(names).to_pylist()] == [
        (number // 2, group, sample, number + 1, bonus + 10 * number + sample + 1, sample == 2)
        for group, number in enumerate(numbers)
        for sample in range(3)
    ]
    assert table["text"] == table["prompt"]
    assert len(set(engines.keys)) == len(numbers)
    assert engines.loaded is None


def test_each_conversation_is_a_request_with_its_own_key(start: Start, tmp_path: Path) -> None:
    collector, engines = start("length", f"rollout.agent={tmp_path}/graders.py:agent")
    assert collector.collect(0, WEIGHTS)["reward"].to_pylist() == [1, 1, 1, 11, 11, 11]
    assert len(set(engines.keys)) == 6


def test_rollouts_near_the_token_limit_are_penalized(start: Start) -> None:
    collector, _ = start("length", "objective.overlong_tokens=2")
    assert collector.collect(0, WEIGHTS)["reward"].to_pylist() == [1, 1.5, 2, 11, 11.5, 12]


@pytest.mark.parametrize("resamples", [False, True])
def test_dynamic_sampling_replaces_only_tied_groups(resamples: bool, start: Start) -> None:
    collector, _ = start("tied_at_first", f"objective.dynamic_sampling={resamples}")
    rewards = collector.collect(0, WEIGHTS)["reward"].to_pylist()
    assert (any(rewards[:3]), rewards[3:]) == (resamples, [1, 2, 3])


def test_evaluation_scores_one_greedy_rollout_per_prompt(start: Start) -> None:
    collector, engines = start("length")
    metrics = collector.evaluate(WEIGHTS._replace(step=2), 8)
    assert (metrics["eval/reward"], metrics["eval/completions/mean_length"]) == (236, 1)
    assert (engines.keys, engines.loaded) == ([None] * 8, None)


def test_the_limit_on_unscored_rollouts_applies_to_training_and_evaluation(start: Start) -> None:
    start("failing_at_first")[0].collect(0, WEIGHTS)
    collector, _ = start("failing_at_first", "max_unscored_ratio=0")
    with pytest.raises(UnscoredError):
        collector.collect(0, WEIGHTS)
    with pytest.raises(UnscoredError):
        collector.evaluate(WEIGHTS, 8)


def test_an_agent_that_fails_before_its_first_request_keeps_its_place_in_the_group(
    start: Start, tmp_path: Path
) -> None:
    collector, engines = start("length", f"rollout.agent={tmp_path}/graders.py:agent", "max_unscored_ratio=1")
    failed = Rollout([], "", False, outcome=AgentOutcome(None, "raised KeyError", has_failed=True))
    engines.generate = lambda weights, requests: enumerate([[failed]] * len(requests))
    rows = collector.collect(0, WEIGHTS).select(["status", "agent_failed"]).to_pylist()
    assert rows == [{"status": "failed", "agent_failed": True}] * 6
