"""Generation batches with real processes for rewards, and engines that return fixed texts."""

import asyncio
import json
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
import torch
from pyarrow import feather

import raylm
from raylm.config.load import dump_yaml
from raylm.config.rollout import RolloutConfig
from raylm.config.train import TrainConfig
from raylm.console.worker_log import WorkerLog, log_actor_to_events
from raylm.data.batching.reader import StepReader
from raylm.data.prompts import NO_REWARDS, PromptOptions
from raylm.data.streaming.window_reader import tokenize_all
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError
from raylm.rollouts.agents.protocol import AgentOutcome
from raylm.rollouts.agents.server import AgentServer, RolloutSequence
from raylm.rollouts.collector import RolloutCollector
from raylm.rollouts.engine import PolicyWeights, Prompt, Rollout, RolloutEngine, RolloutRequest
from raylm.rollouts.groups import RolloutGroup
from raylm.rollouts.pool import EnginePool, start_engines
from raylm.rollouts.rewards import CombinedRewards
from raylm.runs.attempts import append_attempt
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.events import (
    Send,
    append_event,
    parse_event,
    read_events,
)
from raylm.runs.metrics import list_run_metrics, read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import WorkerJob
from raylm.trainer.main import train_worker
from raylm.training.data.steps import choose_steps, plan_order
from tests.data.support import open_train
from tests.support.history import connect
from tests.support.worker_data import GivenData
from tests.trainer.support import CPU, make_attempt, make_config

pytestmark = pytest.mark.usefixtures("ray_cluster")
NAN = np.nan
ROW = json.dumps({"prompt": "a", "columns": {}})

FUNCTIONS = """
import faulthandler, logging, os, pathlib, re, signal, time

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

def judge(completions):
    state = (HERE / "judge").read_text()
    if state == "failed":
        raise ConnectionError("the judge is down")
    return [{"diverged": float("inf"), "no_opinion": None}.get(state, len(text)) for text in completions]

def warns(completions):
    logging.getLogger("raylm.models").warning("a weight is unused")
    faulthandler.enable()
    print("got", completions)
    return [1.0]

def by_tokens(completions, completion_ids, trainer_state):
    return [sum(ids) + trainer_state.global_step / trainer_state.max_steps for ids in completion_ids]
"""


@pytest.fixture
def functions(tmp_path: Path) -> Path:
    path = tmp_path / "judges.py"
    path.write_text(FUNCTIONS)
    return path


def score(source: str, *texts: str, **settings: Any) -> list[float]:
    """Returns the rewards of prompts with one completion each."""
    rewards = CombinedRewards(RolloutConfig(rewards=source, **settings))
    try:
        return [rating.score.reward for (rating,) in rewards.score([RolloutGroup(ROW, [text]) for text in texts])]
    finally:
        rewards.close()


def test_a_function_can_use_signals_and_global_variables(functions: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.rollouts.rewards._PATIENCE_S", 600)  # then a second process would start
    assert sorted(score(f"{functions}:limited", *"abcd")) == [1, 2, 3, 4]


@pytest.mark.slow
def test_calls_that_wait_run_in_parallel(functions: Path) -> None:
    assert score(f"{functions}:meet", "guest-1", "guest-2") == [1, 1]


@pytest.mark.slow
def test_a_failed_call_costs_only_its_rollouts(functions: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The second source scores all rollouts, which must not hide the failures of the first."""
    rewards = CombinedRewards(RolloutConfig(rewards=[f"{functions}:faulty", f"{functions}:thinks"], reward_timeout_s=2))
    progress: list[str] = []
    ratings = rewards.score(
        [RolloutGroup(ROW, [text]) for text in ("crash", "hang", "raise", "fine")], None, progress.append
    )
    rewards.close()
    assert [rating.score.status for (rating,) in ratings] == ["failed", "failed", "failed", "scored"]
    np.testing.assert_array_equal([rating.by_source for (rating,) in ratings], [*[[NAN, 0]] * 3, [1, 0]])
    for problem in ("crashed its process", "did not return within 2 s", "raised ValueError: no such key"):
        assert f"judges.py:faulty {problem}" in caplog.text
    assert sorted(progress) == [f"rewards {number} of 8" for number in range(1, 9)]


UNLOADABLE = """
import os, pathlib, time

HERE = pathlib.Path(__file__).parent
with open(HERE / "loads", "a") as file:
    file.write(".")
fault = (HERE / "fault").read_text()
if fault == "exit":
    os._exit(3)
if fault == "import" or (fault == "second" and (HERE / "loads").read_text() != "."):
    import only_on_the_driver

def rate(completions):
    while fault == "second" and (HERE / "loads").read_text() == ".":
        time.sleep(0.05)
    return [1.0]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cause"),
    [("import", "No module named 'only_on_the_driver'"), ("exit", "crashed while loading")],
)
def test_a_source_that_cannot_be_loaded_is_tried_once_per_generation_batch(
    tmp_path: Path, fault: str, cause: str
) -> None:
    (tmp_path / "unloadable.py").write_text(UNLOADABLE)
    (tmp_path / "fault").write_text(fault)
    groups = [RolloutGroup(ROW, ["a"])] * 3
    with closing(CombinedRewards(RolloutConfig(rewards=f"{tmp_path}/unloadable.py:rate"))) as rewards:
        for (rating,) in rewards.score(groups):
            assert cause in rating.score.problem
        assert (tmp_path / "loads").read_text() == "."
        (tmp_path / "fault").write_text("")
        assert [rating.score.reward for (rating,) in rewards.score(groups)] == [1, 1, 1]


@pytest.mark.slow
def test_a_further_process_that_cannot_be_loaded_costs_no_rollouts(tmp_path: Path) -> None:
    (tmp_path / "unloadable.py").write_text(UNLOADABLE)
    (tmp_path / "fault").write_text("second")
    assert score(f"{tmp_path}/unloadable.py:rate", *"abc") == [1, 1, 1]


def test_a_sources_warnings_and_prints_reach_the_driver(functions: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raylm")
    send = partial(append_event, functions.parent)
    with closing(CombinedRewards(RolloutConfig(rewards=f"{functions}:warns"), send=send)) as rewards:
        rewards.score([RolloutGroup(ROW, ["a"])])
    event = json.loads(functions.with_name("events.jsonl").read_text())
    log = WorkerLog()
    log.show(parse_event(event))
    log.show(parse_event({**event, "process": "another one"}))
    assert caplog.messages == ["got ['a']", f"{functions}:warns: a weight is unused"]


def test_the_reward_of_an_agent_is_another_source(functions: Path) -> None:
    """The function would raise an error for the conversation that has failed, and so fail the others."""
    rewards = CombinedRewards(RolloutConfig(rewards=f"{functions}:faulty", agent="a.py:solve"))
    outcomes = [
        AgentOutcome(None, "raised KeyError", has_failed=True),
        AgentOutcome(2.0),
        AgentOutcome(None),
        AgentOutcome(NAN),
    ]
    (ratings,) = rewards.score([RolloutGroup(ROW, ["raise", "a", "b", "c"], outcomes=outcomes)])
    rewards.close()
    assert [rating.score.status for rating in ratings] == ["failed", "scored", "scored", "diverged"]
    np.testing.assert_array_equal([rating.score.reward for rating in ratings], [NAN, 3, 1, NAN])


def online_config(model: Path, folder: Path, functions: Path, *overrides: str) -> TrainConfig:
    rows = [{"prompt": f"who are you {number}?"} for number in range(8)]
    (folder / "prompts.json").write_text(json.dumps(rows))
    rollout = (f"rollout.rewards={functions}:thinks", "rollout.num_generations=2", "rollout.max_tokens=8")
    template = "data.template='Question: {input_text} Answer: <think>\n'"
    data = (f"data.train={folder}/prompts.json", "data.max_seq_len=128", template)
    data += ("training.global_batch_size=2", "training.micro_batch_tokens=128")
    return make_config(model, folder / "run", "objective.name=grpo", *rollout, *data, *overrides)


def make_collector(config: TrainConfig) -> tuple[RolloutCollector, Any]:
    """Returns a collector, and its engine."""
    import ray

    class Engine:
        def __init__(self) -> None:
            self.asked: list[str] = []
            self.load = SimpleNamespace(remote=lambda checkpoint: ray.put(None))
            self.start = SimpleNamespace(remote=lambda: ray.put(torch.float32))
            self.sleep = SimpleNamespace(remote=lambda: ray.put(None))
            self.generate = SimpleNamespace(remote=self._generate)
            self.__ray_terminate__ = SimpleNamespace(options=lambda **_: SimpleNamespace(remote=lambda: None))

        def _generate(self, weights: PolicyWeights, request: RolloutRequest) -> Any:
            self.asked.append(str(request.key))
            tokens = RolloutSequence(request.prompt.ids, [5, 6, 7], [-5.0, -5.0, -5.0], [0] * 3)
            return ray.put([Rollout([tokens], text, False) for text in ("<think>two and two</think>4", "4")])

    source = TokenizerSource(config.model.path, "tiny")
    table, _ = tokenize_all(open_train(config.data, source, PromptOptions(100, NO_REWARDS)))
    engine = Engine()
    Path(config.run.output).mkdir(exist_ok=True)
    steps = StepReader(table, plan_order(choose_steps(config, table), table))
    send = partial(append_event, Path(config.run.output))
    return RolloutCollector(config, send, steps, [engine], table), engine


def test_a_generation_batch_has_the_rollouts_and_their_rewards(
    tiny_model_dir: Path, functions: Path, tmp_path: Path
) -> None:
    collector, _ = make_collector(online_config(tiny_model_dir, tmp_path, functions))
    table = collector.collect(0, PolicyWeights(0, tmp_path))
    collector.close()
    assert table["reward"].to_pylist() == [1, 0, 1, 0]
    assert table["completion_ids"].to_pylist() == [[5, 6, 7]] * 4


def train(config: TrainConfig, collector: RolloutCollector) -> list[dict[str, Any]]:
    """Trains for two steps from the newest checkpoint, as `training.resume=auto` does. Returns the metrics."""
    run = RunDir(Path(config.run.output))
    job = WorkerJob(config, run, 2, (4,), find_newest_checkpoint(run.checkpoints))
    assert train_worker(job, GivenData(rollouts=lambda: collector), CPU, connect(job.run_dir), world_size=1).steps == 2
    return read_metrics(run.path)


def values_of(lines: list[dict[str, Any]], name: str) -> list[float]:
    return [line[name] for line in lines if name in line]


def make_conversations(config: TrainConfig, end: Callable[[str], AgentOutcome]) -> tuple[RolloutCollector, list[str]]:
    """Returns a collector with an agent, and the keys of its conversations. end: key -> outcome."""
    import ray

    collector, engine = make_collector(config)

    def converse(weights: PolicyWeights, request: RolloutRequest) -> Any:
        engine.asked.append(str(request.key))
        tokens = RolloutSequence(request.prompt.ids, [5, 6, 7], [-5.0, 0.0, -5.0], [0, -1, 0])
        return ray.put([Rollout([tokens], "4", False, None, end(str(request.key)))])

    engine.generate.remote = converse
    return collector, engine.asked


AGENT = ("rollout.rewards=[]", "rollout.agent=a.py:solve")
ENDS = {
    "failed": AgentOutcome(None, "raised ConnectionError", has_failed=True),
    "diverged": AgentOutcome(NAN),
    "no_opinion": AgentOutcome(None),
}


def test_each_resume_sets_later_rollouts_aside_and_samples_again(
    tiny_model_dir: Path, functions: Path, tmp_path: Path
) -> None:
    """The checkpoint is in the middle of a generation batch, whose third step is never trained on. All starts belong
    to one attempt, as when Ray Train restarts the workers."""
    settings = (*AGENT, "rollout.steps_per_generation=3", "training.max_steps=3", "checkpoint.interval_steps=1")
    config = online_config(tiny_model_dir, tmp_path, functions, *settings)
    run = RunDir(tmp_path / "run")
    for reward in (1.0, 2.0, 3.0):
        shutil.rmtree(run.checkpoints / "step-00000002", ignore_errors=True)
        collector, keys = make_conversations(config, lambda key, reward=reward: AgentOutcome(reward))
        lines = train(config, collector)
    assert {key.partition(":")[0] for key in keys} == {"1", "2"}
    assert values_of(lines, "train/reward") == [1, 3]
    saved = {
        str(file.relative_to(run.rollouts)): feather.read_table(file)["reward"].to_pylist()
        for file in run.rollouts.rglob("*.feather")
    }
    assert saved == {
        "batch-000000.feather": [1] * 4,
        "stale-1/batch-000001.feather": [1] * 4,
        "stale-2/batch-000001.feather": [2] * 4,
        "batch-000001.feather": [3] * 4,
    }
    (run.path / "config.yaml").write_text(dump_yaml(config))
    append_attempt(run.path, make_attempt(config))
    assert [(row.step, row.reward) for row in raylm.explain(run.path)] == [(1, 1), (1, 1), (2, 3), (2, 3)]
    assert [row.reward for row in raylm.explain(run.path, step=2)] == [3] * 4


@pytest.mark.parametrize("status", ENDS)
def test_a_repaired_agent_repeats_the_conversations(
    tiny_model_dir: Path, functions: Path, tmp_path: Path, status: str
) -> None:
    config = online_config(tiny_model_dir, tmp_path, functions, *AGENT, "rollout.max_unscored_ratio=0")
    collector, _ = make_conversations(config, lambda key: ENDS[status] if key.endswith(":1") else AgentOutcome(0.0))
    with pytest.raises(ConfigError, match=r"2 of 4 rollouts have no reward\. rollout\.agent r.* Fix this"):
        train(config, collector)
    collector, keys = make_conversations(config, lambda key: AgentOutcome(1.0))
    assert values_of(train(config, collector), "train/reward") == [1.0, 1.0]
    assert [key[-2:] for key in keys if key.startswith("0:")] == [":0", ":1"] * 2


@pytest.mark.parametrize(
    ("status", "objective"), [("failed", "online_dpo"), ("diverged", "dapo"), ("no_opinion", "grpo")]
)
def test_without_a_limit_a_run_ends_although_no_rollout_has_a_reward(
    tiny_model_dir: Path, functions: Path, tmp_path: Path, status: str, objective: str
) -> None:
    settings = (*AGENT, f"objective.name={objective}", "data.eval=e.json")
    config = online_config(tiny_model_dir, tmp_path, functions, *settings)
    with pytest.raises(ConfigError, match=r"set rollout\.max_unscored_ratio=1"):
        train(config, make_conversations(config, lambda key: ENDS[status])[0])
    config = online_config(tiny_model_dir, tmp_path, functions, *settings, "rollout.max_unscored_ratio=1")
    lines = train(config, make_conversations(config, lambda key: ENDS[status])[0])
    assert values_of(lines, f"train/unscored_{status}") == [1, 1]
    assert values_of(lines, f"eval/unscored_{status}") == [1]
    logged = {name for line in lines for name in line} - {"step", "time"}
    assert logged.isdisjoint({"train/reward", "eval/reward", "eval/loss"})
    assert logged <= set(list_run_metrics(config))
    assert feather.read_table(tmp_path / "run/rollouts/batch-000001.feather")["status"].to_pylist() == [status] * 4


@pytest.mark.slow
def test_a_run_that_an_evaluation_has_stopped_can_be_finished(
    tiny_model_dir: Path, functions: Path, tmp_path: Path
) -> None:
    config = online_config(tiny_model_dir, tmp_path, functions, *AGENT, "data.eval=e.json")
    collector, _ = make_conversations(config, lambda key: ENDS["failed"] if key == "None" else AgentOutcome(1.0))
    with pytest.raises(ConfigError, match="8 of 8 rollouts have no reward"):
        train(config, collector)
    assert (tmp_path / "run/checkpoints/step-00000002").is_dir(), "else repaired code would generate all rollouts again"
    collector, keys = make_conversations(config, lambda key: AgentOutcome(2.0))
    assert values_of(train(config, collector), "eval/reward") == [2]
    assert keys == ["None"] * 8
    assert read_meta(tmp_path / "run/checkpoints/step-00000002").score == -2


@pytest.mark.slow
def test_a_second_source_does_not_hide_a_broken_one(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    """A judge without an opinion is not broken."""
    sources = f"rollout.rewards=['{functions}:judge', '{functions}:by_tokens']"
    config = online_config(tiny_model_dir, tmp_path, functions, sources, "training.max_steps=2")
    collector, _ = make_collector(config)
    for state, problem in (("failed", "raised ConnectionError: the judge is down"), ("diverged", "returned inf")):
        (tmp_path / "judge").write_text(state)
        with pytest.raises(ConfigError, match=rf"4 of 4 rollouts have no reward\. .*judges\.py:judge {problem}"):
            collector.collect(0, PolicyWeights(0, tmp_path))
    (tmp_path / "judge").write_text("no_opinion")
    lines = train(config, collector)
    assert values_of(lines, "train/reward") == [18, 18 + 1 / 2]  # the sum of the ids, and the part of the run


def test_distillation_needs_no_reward_of_an_agent(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    settings = ("objective.name=online_distill", f"objective.teacher={tiny_model_dir}", "data.eval=e.json")
    config = online_config(tiny_model_dir, tmp_path, functions, *AGENT, *settings, "rollout.max_unscored_ratio=0")
    lines = train(config, make_conversations(config, lambda key: AgentOutcome(None))[0])
    assert values_of(lines, "train/loss_tokens") == [8, 8]
    assert values_of(lines, "eval/completions/mean_length") == [2]


def test_tied_rollouts_warn_early(tiny_model_dir: Path, functions: Path, caplog: pytest.LogCaptureFixture) -> None:
    config = online_config(tiny_model_dir, functions.parent, functions, *AGENT)
    lines = train(config, make_conversations(config, lambda key: AgentOutcome(2.0))[0])
    assert values_of(lines, "train/rewards/agent/mean") == [2, 2]
    assert caplog.text.count("100% of the groups") == 1


def test_scoring_is_progress(tiny_model_dir: Path, functions: Path, tmp_path: Path) -> None:
    """The callback of the engines reports each change to the heartbeat. The ids of a conversation are those that were
    sampled."""
    settings = ("rollout.agent=a.py:solve", f"rollout.rewards={functions}:by_tokens")
    config = online_config(tiny_model_dir, tmp_path, functions, *settings)
    collector, _ = make_conversations(config, lambda key: AgentOutcome(None))
    table = collector.collect(0, PolicyWeights(0, tmp_path))
    collector.close()
    assert collector.progress.startswith("rewards ")
    assert table["reward"].to_pylist() == [12] * 4


def test_a_conversation_without_a_completion_says_why(tokenizer: Any) -> None:
    """The tools of an environment can make the first prompt too long. tests/rollouts/agents/test_runner.py has the
    outcome for that."""

    class Engine(RolloutEngine):
        def __init__(self) -> None:
            self._tokenizer = tokenizer
            self._rollout_config = RolloutConfig(agent="a.py:solve")
            settings = ("objective.name=grpo", "rollout.agent=a.py:solve", "rollout.max_tokens=8")
            self._config = make_config(Path("model"), Path("run"), *settings)
            self._lock = asyncio.Lock()
            self._server = AgentServer(None, 0)

    runner = AsyncMock(**{"run.return_value": AgentOutcome(1.0, "has reached data.max_seq_len")})
    (rollout,) = asyncio.run(Engine()._converse(RolloutRequest(Prompt([], ""), "a", 1), runner))
    assert rollout.outcome == AgentOutcome(
        None, "never received a completion from the model: has reached data.max_seq_len", True
    )


@pytest.mark.slow
def test_a_lost_engine_is_replaced(
    tiny_model_dir: Path,
    functions: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Engine(RolloutEngine):
        def __init__(self, config: TrainConfig, *, send: Send, **options: object) -> None:
            log_actor_to_events(send, "engine")
            self._engine = SimpleNamespace(errored=True)
            self._runner = None

        async def load(self, weights: PolicyWeights) -> None:
            pass

        async def _sample(self, request: RolloutRequest) -> list[Rollout]:
            if not (tmp_path / "lost").exists():
                (tmp_path / "lost").touch()
                raise RuntimeError("the process of the engine has ended")
            return [Rollout([], str(request.key), False)]

    monkeypatch.delattr(RolloutEngine, "_reader")  # the class is pickled by value, and a cached property has a lock
    monkeypatch.delattr(RolloutEngine, "_engine")
    monkeypatch.delattr(RolloutEngine, "_call_reader")
    monkeypatch.setattr("raylm.rollouts.pool.RolloutEngine", Engine)
    config = online_config(tiny_model_dir, tmp_path, functions)
    engines = EnginePool(start_engines(config, use_gpu=False, gpu_fraction=1.0, send=partial(append_event, tmp_path)))
    requests = [RolloutRequest(Prompt([], ""), key, 1) for key in ("a", "b")]
    assert sorted(rollout.text for _, (rollout,) in engines.generate(PolicyWeights(0, tmp_path), requests)) == [
        "a",
        "b",
    ]
    engines.close()
    WorkerLog().show(parse_event(read_events(tmp_path)[0]))
    assert "engine: the vLLM engine died" in caplog.text
    assert "the process of the engine has ended" in caplog.text
