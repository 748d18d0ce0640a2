"""Rounds with real processes for rewards, and engines that answer with given texts."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
import torch
from pyarrow import feather

from raylm.config.rollout import RolloutSection
from raylm.config.tree import TrainConfig
from raylm.data.online_prompts import read_prompts
from raylm.data.store import TokenizerSource
from raylm.errors import ConfigError
from raylm.runs.run_dir import RunDir
from raylm.training.datasets import plan_order
from raylm.training.job import WorkerData, WorkerJob
from raylm.training.rollouts.endpoint import Endpoint, Tokens
from raylm.training.rollouts.engine import (
    Answer,
    Engines,
    Prompt,
    Request,
    RolloutEngine,
    Weights,
    start_engines,
)
from raylm.training.rollouts.programs import Outcome
from raylm.training.rollouts.rewards import Rewards
from raylm.training.rollouts.rounds import RoundMaker
from raylm.training.worker import run_worker
from tests.training.support import CPU, make_config

pytestmark = pytest.mark.usefixtures("ray_cluster")
NAN = np.nan

FUNCTIONS = """
import os, pathlib, re, signal, time

HERE = pathlib.Path(__file__).parent
calls = 0

def limited(completions):
    global calls
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.alarm(5)
    signal.alarm(0)
    calls += 1
    return [calls] * len(completions)

async def meet(completions):
    (HERE / completions[0]).touch()
    while len(list(HERE.glob("guest-*"))) < 2:
        time.sleep(0.05)
    return [1.0]

def faulty(completions):
    if completions[0] == "raise":
        raise ValueError("no such key")
    if completions[0] == "crash":
        os._exit(3)
    if completions[0] == "hang":
        time.sleep(60)
    return [1.0] * len(completions)

def thinks(completions):
    if (HERE / "broken").exists():
        raise ValueError("the judge does not answer")
    return [float(re.match("(?s)^<think>.*</think>", text) is not None) for text in completions]
"""


@pytest.fixture
def functions(tmp_path: Path) -> Path:
    path = tmp_path / "judges.py"
    path.write_text(FUNCTIONS)
    return path


def score(source: str, *texts: str, **settings: Any) -> list[float]:
    """Returns the rewards of prompts with one answer each."""
    rewards = Rewards(RolloutSection(rewards=source, **settings))
    try:
        return rewards.score([(json.dumps({"prompt": "a", "columns": {}}), [text]) for text in texts])[0].tolist()
    finally:
        rewards.close()


def test_a_function_can_use_signals_and_global_variables(functions: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.training.rollouts.rewards._PATIENCE_S", 600)  # then a second process would start
    assert sorted(score(f"{functions}:limited", *"abcd")) == [1, 2, 3, 4]


def test_calls_that_wait_run_in_parallel(functions: Path) -> None:
    assert score(f"{functions}:meet", "guest-1", "guest-2") == [1, 1]


def test_a_failed_call_costs_only_its_answers(functions: Path, caplog: pytest.LogCaptureFixture) -> None:
    rewards = Rewards(RolloutSection(rewards=f"{functions}:faulty", reward_timeout_s=2))
    row, fine = json.dumps({"prompt": "a", "columns": {}}), ["fine"] * 5
    found, _ = rewards.score([(row, [text]) for text in ("crash", "hang", "raise", *fine)])
    np.testing.assert_array_equal(found, [NAN, NAN, NAN, 1, 1, 1, 1, 1])
    for problem in ("crashed its process", "did not return within 2 s", "raised ValueError: no such key"):
        assert f"judges.py:faulty {problem}" in caplog.text
    rewards.score([(row, [text]) for text in ("raise", "raise", *fine, "fine")])
    with pytest.raises(ConfigError, match="2 of 8 answers have no reward"):  # 7/8 of a round, more than 8 x 0.1
        rewards.score([(row, [text]) for text in ("raise", "raise", *fine, "fine")])
    rewards.close()


def online_config(model: Path, folder: Path, functions: Path, *overrides: str) -> TrainConfig:
    rows = [{"prompt": f"who are you {number}?"} for number in range(8)]
    (folder / "prompts.json").write_text(json.dumps(rows))
    rollout = (f"rollout.rewards={functions}:thinks", "rollout.samples=2", "rollout.max_tokens=8")
    template = "data.template='Question: {input_text} Answer: <think>\n'"
    data = (f"data.train={folder}/prompts.json", "data.max_seq_len=128", template, "training.global_batch_size=2")
    return make_config(model, folder / "run", "objective.name=grpo", *rollout, *data, *overrides)


def make_rounds(config: TrainConfig) -> tuple[RoundMaker, Any]:
    """Returns a maker of rounds, and its engine."""
    import ray

    class Engine:
        def __init__(self) -> None:
            self.asked: list[str] = []
            self.load = SimpleNamespace(remote=lambda checkpoint: ray.put(None))
            self.start = SimpleNamespace(remote=lambda: ray.put(torch.float32))
            self.rest = SimpleNamespace(remote=lambda: ray.put(None))
            self.answer = SimpleNamespace(remote=self._answer)
            self.__ray_terminate__ = SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: None))

        def _answer(self, weights: Weights, request: Request) -> Any:
            self.asked.append(str(request.key))
            tokens = Tokens(request.prompt.ids, [5, 6, 7], [-5.0, -5.0, -5.0], [0] * 3)
            return ray.put([Answer([tokens], text, False) for text in ("<think>two and two</think>4", "4")])

    source = TokenizerSource(config.model.path, "tiny")
    table, _ = read_prompts(config.data.train, config.data, source, max_tokens=100, seed=0)
    engine = Engine()
    plan = plan_order(config, table.lengths, None)  # type: ignore[arg-type]
    return RoundMaker(config, RunDir(Path(config.run.dir)).rounds, table, plan, [engine]), engine


def test_a_round_has_the_answers_and_their_rewards(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    maker, _ = make_rounds(online_config(tiny_model_dir, tmp_path, functions))
    table = maker.make(0, Weights(0, tmp_path))
    maker.close()
    assert table["reward"].to_pylist() == [1, 0, 1, 0]
    assert table["answer_ids"].to_pylist() == [[5, 6, 7]] * 4


def test_answers_are_kept_if_the_rewards_fail(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    maker, engine = make_rounds(online_config(tiny_model_dir, tmp_path, functions))
    (tmp_path / "broken").touch()
    with pytest.raises(ConfigError, match="the judge does not answer"):
        maker.make(0, Weights(0, tmp_path))
    (tmp_path / "broken").unlink()
    table = maker.make(0, Weights(0, tmp_path))
    maker.close()
    assert table["reward"].null_count == 0
    assert len(engine.asked) == 2  # prompts
    assert [path.name for path in (tmp_path / "run/rounds").iterdir()] == ["round-000000.feather"]


def test_a_longer_run_adds_the_missing_steps_to_a_round(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    rounds = tmp_path / "run/rounds"
    rounds.mkdir(parents=True)
    for num_steps in (3, 4):
        settings = ("rollout.steps_per_round=2", f"training.max_steps={num_steps}")
        config = online_config(tiny_model_dir, tmp_path, functions, *settings)
        maker, _ = make_rounds(config)
        job = WorkerJob(config, RunDir(tmp_path / "run"), num_steps, (4,), {"setting": 1}, None)
        run_worker(job, WorkerData(rollouts=lambda maker=maker: maker), CPU, rank=0, world_size=1)
        steps = feather.read_table(rounds / "round-000001.feather")["step"].to_pylist()
        assert steps == [2] * 4 + [3] * 4 * (num_steps - 3)


def test_complete_answers_are_kept_if_the_engine_fails(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    """As after a kill in the middle of a line."""
    import ray

    maker, engine = make_rounds(online_config(tiny_model_dir, tmp_path, functions))
    answer = engine.answer.remote

    def lose() -> None:
        raise RuntimeError("the engine is lost")

    engine.answer.remote = lambda *request: ray.remote(lose).remote() if engine.asked else answer(*request)
    with pytest.raises(RuntimeError, match="the engine is lost"):
        maker.make(0, Weights(0, tmp_path))
    engine.answer.remote = answer
    (log,) = (tmp_path / "run/rounds").glob("answers-*")
    log.write_text(log.read_text() + '\n[1, [[["a')
    table = maker.make(0, Weights(0, tmp_path))
    maker.close()
    assert (table.num_rows, len(engine.asked)) == (4, 2)


def test_a_conversation_without_an_answer_says_why(tokenizer: Any) -> None:
    """The tools of an environment can make the first prompt too long. test_programs.py has the outcome for that."""

    class Engine(RolloutEngine):
        def __init__(self) -> None:
            self._tokenizer, self._section = tokenizer, RolloutSection(agent="true")
            self._lock, self._endpoint = asyncio.Lock(), Endpoint(None, 0)

    programs = AsyncMock(**{"run.return_value": Outcome(1.0, "has reached data.max_seq_len")})
    (answer,) = asyncio.run(Engine()._converse(Request(Prompt("", [], ""), "a", 1), programs))
    assert answer.outcome == Outcome(None, "has not got an answer of the model: has reached data.max_seq_len", True)


def test_a_lost_engine_is_replaced(
    tiny_model_dir: Path, functions: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tests/integration/test_online.py loses one of vLLM."""

    class Engine(RolloutEngine):
        def __init__(self, config: TrainConfig, *, gpu_share: float | None) -> None:
            self._engine, self._programs = SimpleNamespace(errored=True), None

        async def load(self, weights: Weights) -> None:
            pass

        async def _sample(self, request: Request) -> list[Answer]:
            if not (tmp_path / "lost").exists():
                (tmp_path / "lost").touch()
                raise RuntimeError("the process of the engine has ended")
            return [Answer([], str(request.key), False)]

    monkeypatch.setattr("raylm.training.rollouts.engine.RolloutEngine", Engine)
    config = online_config(tiny_model_dir, tmp_path, functions)
    engines = Engines(start_engines(config, use_gpu=False, gpu_share=1.0))
    requests = [Request(Prompt("", [], ""), key, 1) for key in ("a", "b")]
    assert sorted(answer.text for _, (answer,) in engines.answer(Weights(0, tmp_path), requests)) == ["a", "b"]
    engines.close()
