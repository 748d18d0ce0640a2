"""Advantages, and reward functions that fail."""

import json
import math
import pickle
import types
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pyarrow as pa
import pytest
import torch
from transformers import AutoTokenizer

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.rollout import RewardConfig, RolloutConfig
from raylm.config.shared import ModelConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.reasoning import ReasoningMarkers
from raylm.data.formats.tool_calls import ParsedCalls
from raylm.data.prompts import NO_REWARDS, PromptOptions
from raylm.data.tokenization.raw_tables import RAW_SCHEMA
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError
from raylm.models.load import load_model
from raylm.rollouts.advantages import compute_advantages, has_signal, penalize_length, select_best_and_worst
from raylm.rollouts.agents.protocol import AgentOutcome
from raylm.rollouts.checks import check_reward_arguments, check_rewards
from raylm.rollouts.groups import RolloutGroup, TrainerState
from raylm.rollouts.model_scorer import ModelScorer
from raylm.rollouts.rewards import CombinedRewards, FunctionScorer, load_function
from tests.rollouts.support import LocalScorers

NAN = math.nan
REWARDS = np.array([[1.0, 0.0, 0.5, 0.5], [2.0, 2.0, 2.0, 2.0], [NAN, 3.0, 1.0, NAN], [NAN, NAN, NAN, NAN]])


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("centered", [[0.5, -0.5, 0, 0], [0] * 4, [0, 1, -1, 0], [0] * 4]),
        ("leave_one_out", [[2 / 3, -2 / 3, 0, 0], [0] * 4, [0, 2, -2, 0], [0] * 4]),
        ("standardized", [[1.2244, -1.2244, 0, 0], [0] * 4, [0, 0.70706, -0.70706, 0], [0] * 4]),
        ("best", [[1, 0, 0, 0], [0] * 4, [0, 1, 0, 0], [0] * 4]),
    ],
)
def test_advantages(how: str, expected: list[list[float]]) -> None:
    np.testing.assert_allclose(compute_advantages(REWARDS, how), expected, atol=1e-4)


def test_prompts_without_a_difference_have_no_signal() -> None:
    assert has_signal(REWARDS).tolist() == [True, False, True, False]
    assert select_best_and_worst(REWARDS[[0, 2]]).tolist() == [[0, 1], [1, 2]]


def test_long_completions_lose_up_to_one() -> None:
    lengths = np.array([80, 90, 95, 100])
    found = penalize_length(np.ones(4), lengths, max_tokens=100, overlong_tokens=10)
    assert found.tolist() == [1, 1, 0.5, 0]


FUNCTIONS = """
def by_word(completions, word, **columns):
    return [float(w in text) for text, w in zip(completions, word, strict=True)]

def of_chat(prompts, completions):
    assert prompts[0] == [{"role": "user", "content": "hi"}]
    return [len(messages[0]["content"]) for messages in completions]

def faulty(completions):
    if completions[0] == "raise":
        raise ValueError("no such key")
    if completions[0] == "short":
        return [1.0]
    if completions[0] == "exit":
        raise SystemExit(1)
    wrong = {"mapping": {0: 1.0, 1: 1.0}, "nothing": None, "nan": iter([float("nan"), "1"])}
    return wrong.get(completions[0], [1.0, None])

class Brevity:
    def __call__(self, completion_ids, trainer_state, **others):
        return [-len(ids) * trainer_state.global_step / trainer_state.max_steps for ids in completion_ids]

brevity = Brevity()

def of_environments(environments, **others): ...

def logs(completions, log_extra=None, threshold=0.5): ...

class Chat:
    def step(self, text): ...
"""


@pytest.fixture
def functions(tmp_path: Path) -> Path:
    path = tmp_path / "rewards.py"
    path.write_text(FUNCTIONS)
    return path


def row(prompt: Any, **columns: Any) -> str:
    return json.dumps({"prompt": prompt, "columns": columns})


def rate(scorer: FunctionScorer | ModelScorer, group: RolloutGroup, state: TrainerState | None = None) -> list[float]:
    return [score.reward for score in scorer.score(group, state)]


def test_functions_get_lists_and_the_columns_of_the_row(functions: Path) -> None:
    scorer = FunctionScorer(f"{functions}:by_word")
    assert rate(scorer, RolloutGroup(row("a", word="x"), ["x y", "z"])) == [1.0, 0.0]
    assert rate(scorer, RolloutGroup(row("b", word="z"), ["x y", "z"])) == [0.0, 1.0]
    chat = FunctionScorer(f"{functions}:of_chat")
    assert rate(chat, RolloutGroup(row([{"role": "user", "content": "hi"}], other=1), ["four", ""])) == [4.0, 0.0]


@pytest.mark.parametrize(
    ("text", "statuses", "problem"),
    [
        ("raise", ["failed", "failed"], "raised ValueError: no such key ({functions}, line 11)"),
        ("exit", ["failed", "failed"], "raised SystemExit: 1 ({functions}, line 15)"),
        ("short", ["failed", "failed"], "returned [1.0] instead of 2 numbers"),
        ("mapping", ["failed", "failed"], "returned {{0: 1.0, 1: 1.0}} instead of 2 numbers"),
        ("nothing", ["failed", "failed"], "returned None instead of 2 numbers"),
        ("nan", ["diverged", "failed"], "returned '1' instead of a number"),
        ("fine", ["scored", "no_opinion"], "returned None"),
    ],
)
def test_rollouts_without_a_reward_have_a_reason(functions: Path, text: str, statuses: list[str], problem: str) -> None:
    scores = FunctionScorer(f"{functions}:faulty").score(RolloutGroup(row("a"), [text, "b"]))
    assert [score.status for score in scores] == statuses
    assert scores[1].problem == problem.format(functions=functions)


def test_functions_get_token_ids_and_the_step_as_in_trl(functions: Path) -> None:
    check_reward_arguments(RolloutConfig(rewards=f"{functions}:brevity"), row("a"))
    group = RolloutGroup(row("a"), ["x y", "z"], [[5, 6], [7]])
    assert rate(FunctionScorer(f"{functions}:brevity"), group, TrainerState(1, 4)) == [-0.5, -0.25]


def test_arguments_of_trl_that_are_not_passed_are_named(functions: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ConfigError, match=r"the argument environments, but it is not passed: .* get_reward"):
        check_reward_arguments(RolloutConfig(rewards=f"{functions}:of_environments"), row("a"))
    check_reward_arguments(RolloutConfig(rewards=f"{functions}:of_environments"), row("a", environments=["a column"]))
    check_reward_arguments(RolloutConfig(rewards=f"{functions}:logs"), row("a"))
    (warning,) = caplog.messages
    assert warning.startswith(f"The argument log_extra of {functions}:logs keeps its default value")


def test_an_environment_needs_a_reward_unless_rewards_are_optional(functions: Path) -> None:
    section = RolloutConfig(environment=f"{functions}:Chat")
    check_rewards(section, needs_rewards=False)
    with pytest.raises(ConfigError, match="has no get_reward method"):
        check_rewards(section)


def test_functions_get_completions_with_thinking_and_final_answers_without(tmp_path: Path) -> None:
    body = "[100 * len(text) + len(answer) for text, answer in zip(completions, final_answers)]"
    (tmp_path / "lengths.py").write_text(f"def both(completions, final_answers):\n    return {body}\n")
    path = f"{tmp_path}/lengths.py:both"
    check_reward_arguments(RolloutConfig(rewards=path), row("a"))
    scorer = FunctionScorer(path, [ReasoningMarkers("((", "))")])
    assert rate(scorer, RolloutGroup(row("a"), ["((x)) yes", "((x", "no"])) == [903, 300, 202]


def test_functions_get_tool_calls_unless_they_cant_be_read(tmp_path: Path) -> None:
    body = """[sum(call["function"]["arguments"] == '{"a": 2}' for call in calls) for calls in tool_calls]"""
    (tmp_path / "calls.py").write_text(f"def count(tool_calls):\n    return {body}\n")
    path = f"{tmp_path}/calls.py:count"
    check_reward_arguments(RolloutConfig(rewards=path), row("a"))
    with_tools = json.dumps({**json.loads(row("a")), "template_input": {"tools": ["add"]}})
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 2}}}
    calls = [ParsedCalls("", [call, call]), ParsedCalls("no")]
    assert rate(FunctionScorer(path), RolloutGroup(with_tools, ["x", "no"], calls=calls)) == [2, 0]
    assert rate(FunctionScorer(path), RolloutGroup(row("a"), ["x"])) == [0]
    assert "tool_calls" in FunctionScorer(path).score(RolloutGroup(with_tools, ["x"]))[0].problem


def test_arguments_must_be_columns_of_the_dataset(functions: Path) -> None:
    check_reward_arguments(RolloutConfig(rewards=f"{functions}:by_word"), row("a", word="x"))
    with pytest.raises(ConfigError, match=r"the argument word, .* no such column.*trainer_state, other"):
        check_reward_arguments(RolloutConfig(rewards=f"{functions}:by_word"), row("a", other="x"))


@pytest.mark.parametrize(
    ("name", "problem"), [("missing", "does not exist"), ("__name__", "is not a function")], ids=["missing", "text"]
)
def test_functions_are_loaded_before_the_run(functions: Path, name: str, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        load_function(f"{functions}:{name}")
    with pytest.raises(ConfigError, match="cannot load"):
        load_function("no.such.module:f")


def test_a_file_can_import_its_neighbors_and_its_objects_can_be_pickled(tmp_path: Path) -> None:
    (tmp_path / "my_words.py").write_text("GOOD = 'yes'")
    for name in ("my_judge", "types"):  # a name of its own, and that of another module
        path = tmp_path / f"{name}.py"
        path.write_text("from my_words import GOOD\n\nclass Judge:\n    word = GOOD\n")
        judge = load_function(f"{path}:Judge")
        assert judge.word == "yes"
        assert pickle.dumps(judge())
        path.write_text("class Judge:\n    word = 'changed'\n")
        assert load_function(f"{path}:Judge").word == "changed"
    assert types.SimpleNamespace


def prompts_of(model: Path, *rows: dict[str, Any]) -> list[str]:
    """Returns the rows as reward functions and models get them."""
    section = DataConfig(train=(SourceConfig(path="a.json"),))
    reader = FileDataset(
        (SourceFile("a.json"),),
        section,
        model=TokenizerSource(str(model), "tiny"),
        prompts=PromptOptions(99, NO_REWARDS),
    )
    raw = [{"file": 0, "index": 0, "line": 1, "text": json.dumps(row)} for row in rows]
    return reader.tokenize(pa.Table.from_pylist(raw, RAW_SCHEMA))["row"].to_pylist()


def test_a_reward_model_reads_everything_that_the_model_was_asked(tiny_model_dir: Path, tmp_path: Path) -> None:
    scorer = load_model(ModelConfig(path=str(tiny_model_dir)), torch.device("cpu"), scores=True)
    torch.nn.init.normal_(scorer.score.weight, generator=torch.Generator().manual_seed(0))
    scorer.save_pretrained(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model_dir)
    tokenizer.chat_template = "{{ tools }}{{ mood }}" + tokenizer.chat_template
    tokenizer.save_pretrained(tmp_path)
    system = {"role": "system", "content": "Be brief."}
    asked = {"role": "user", "content": "Who are you?"}
    rows = prompts_of(
        tiny_model_dir,
        {"messages": [system, asked]},
        {"prompt": "Who are you?", "system": "Be brief."},
        {"prompt": "Who are you?"},
        {"messages": [asked], "tools": [{"type": "function", "function": {"name": "f"}}]},
        {"messages": [asked], "chat_template_kwargs": {"mood": "sad"}},
    )
    model = ModelScorer(RewardConfig(path=str(tmp_path)), use_gpu=False)
    scores = [rate(model, RolloutGroup(row, ["A model."])) for row in rows]
    assert scores[0] == pytest.approx(scores[1], rel=1e-5)
    assert len({round(score, 4) for (score,) in scores[1:]}) == 4
    assert rate(model, RolloutGroup(rows[2], ["<think>Who am I?</think>A model."])) == scores[2], (
        "it does not read thinking"
    )


def test_sources_get_their_timeout_and_weights_and_skip_failed_conversations(tmp_path: Path) -> None:
    file = tmp_path / "numbers_only.py"
    file.write_text("def read(completions): return map(float, completions)")
    sources = [{"path": f"{file}:read", "weight": weight} for weight in (10, 0.5)]
    with mock.patch("raylm.rollouts.rewards.ScorerPool", wraps=LocalScorers) as pool:
        rewards = CombinedRewards(RolloutConfig(rewards=sources, agent="a.py:solve", reward_timeout_s=7))
    assert pool.call_args.args[1] == 7
    outcomes = [AgentOutcome(None, "raised KeyError", has_failed=True), AgentOutcome(100.0)]
    [(failed, scored)] = rewards.score([RolloutGroup('{"prompt": "a", "columns": {}}', ["x", "2"], outcomes=outcomes)])
    assert (failed.score.status, scored.score.reward, scored.by_source) == ("failed", 121, [2, 2, 100])
