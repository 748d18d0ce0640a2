"""What agents and environments can rely on (docs/online-training.md), in real Ray actors."""

import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
import ray
import torch

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.actor import inspect_agent
from raylm.rollouts.agents.protocol import URL_IS_CLOSED, AgentOutcome
from tests.rollouts.agents.conversations import ScriptedModel, scripted_model, start_engine
from tests.support.processes import is_running
from tests.support.waiting import wait_until

GUIDE = Path(__file__).parents[3] / "docs/online-training.md"
AGENT = """
import argparse, json, os, pathlib, random, subprocess, sys, threading, time
import numpy as np
import openai
from helpers import state
from wrapper import run_command

argparse.ArgumentParser().parse_args()
AT_IMPORT = random.random()
CALLS = []
client = openai.OpenAI()

def note(value):
    pathlib.Path(__file__).with_name("note.json").write_text(json.dumps(value))

def solve(row):
    return globals()[row["case"]](row)

def fail(row):
    raise KeyError("no such product")

def reward(row):
    return row["reward"]

def observe(row):
    CALLS.append(1)
    state.CALLS.append(1)
    note({
        "process": os.getpid(),
        "state": [CALLS, state.CALLS, os.getcwd(), os.environ.get("CHANGED"), len(sys.path)],
        "at import": AT_IMPORT,
        "numbers": [random.random(), np.random.random()],
        "seeds": [os.environ["RAYLM_SEED"], os.environ["RAYLM_GROUP_SEED"]],
        "random hashes": sys.flags.hash_randomization,
        "has torch": "torch" in sys.modules,
    })
    os.environ["CHANGED"] = "1"
    os.chdir("/")

async def ask(row):
    url, key = os.environ["RAYLM_USER_OPENAI_BASE_URL"], os.environ["RAYLM_USER_OPENAI_API_KEY"]
    openai.OpenAI(base_url=url, api_key=key).chat.completions.create(model="judge", messages=[])
    client.chat.completions.create(model="at import", messages=[])
    openai.chat.completions.create(model="module", messages=[])
    await openai.AsyncOpenAI(base_url=os.environ["OPENAI_API_BASE"]).chat.completions.create(model="async", messages=[])

def leave_thread(row):
    threading.Thread(target=lambda: time.sleep(1000)).start()
    note(os.getpid())

def leave_timer(row):
    threading.Timer(1000, note, [0]).start()
    note(os.getpid())

def leave_daemon(row):
    script = "trap '' TERM; sleep 1000 >/dev/null & echo $!"
    note(int(subprocess.check_output(script, shell=True, start_new_session=True)))

def crash(row):
    note(subprocess.Popen(["sleep", "1000"]).pid)
    os._exit(3)
"""
NODE = """#!/bin/sh
echo "[$(cat), \\"$OPENAI_BASE_URL\\"]" > "$(dirname "$0")/note.json"
exit $RAYLM_SEED
"""


@dataclass
class Agent:
    """AGENT, with a pool of one actor."""

    folder: Path
    engine: Any
    paid_service: ScriptedModel

    def run(self, case: str, address: str = "http://policy/v1", seed: int = 0, **columns: object) -> AgentOutcome:
        (self.folder / "note.json").unlink(missing_ok=True)
        return ray.get(self.engine.run.remote({"case": case, **columns}, address, seed))

    def read_note(self) -> Any:
        return json.loads((self.folder / "note.json").read_text())

    def observe(self, seed: int) -> dict[str, Any]:
        assert self.run("observe", seed=seed) == AgentOutcome(None)
        return self.read_note()


@pytest.fixture(scope="module")
def agent(ray_cluster: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    folder = tmp_path_factory.mktemp("my agent")
    (wrapper,) = [code for code in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S) if "run_command" in code]
    (folder / "helpers").mkdir()
    for name, code in {
        "agent.py": AGENT,
        "wrapper.py": wrapper,
        "helpers/state.py": "CALLS = []",
        "node": NODE,
    }.items():
        (folder / name).write_text(code)
    (folder / "node").chmod(0o755)
    with scripted_model(lambda _: {}) as paid:
        variables = {
            "OPENAI_BASE_URL": paid.address,
            "OPENAI_API_KEY": "the-users-key",
            "http_proxy": "http://127.0.0.1:1",
            "PATH": f"{folder}:{os.environ['PATH']}",
        }
        with start_engine(variables, agent=f"{folder}/agent.py:solve", max_conversations=1) as engine:
            yield Agent(folder, engine, paid)


def has_ended(process_id: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return not is_running(psutil.Process(process_id))
    return True


def test_a_reused_actor_keeps_nothing_of_the_previous_conversation(agent: Agent) -> None:
    first = agent.observe(seed=1)
    assert agent.observe(seed=1) == first
    assert not first["has torch"]


def test_each_conversation_has_its_own_seeds(agent: Agent) -> None:
    note = agent.observe(seed=2)
    assert note["numbers"] == [random.Random(2).random(), np.random.RandomState(2).random()]
    assert note["seeds"] == ["2", "9"]
    assert not note["random hashes"]
    assert note["at import"] != agent.observe(seed=3)["at import"]


def test_each_conversation_has_its_own_url(agent: Agent) -> None:
    for _ in range(2):
        with scripted_model(lambda _: {}) as policy:
            assert agent.run("ask", policy.address) == AgentOutcome(None)
        assert [request["model"] for request in policy.requests] == ["at import", "module", "async"]
        assert {request["key"] for request in policy.requests} == {"none"}
    assert [(one["model"], one["key"]) for one in agent.paid_service.requests] == [("judge", "the-users-key")] * 2


def test_an_error_names_its_line(agent: Agent) -> None:
    problem = f"raised KeyError: 'no such product' ({agent.folder}/agent.py, line 20)"
    assert agent.run("fail") == AgentOutcome(None, problem, has_failed=True)


@pytest.mark.parametrize("text", ["good", "1250"])
def test_a_text_is_no_reward(agent: Agent, text: str) -> None:
    problem = f"returned {text!r} instead of a number"
    assert agent.run("reward", reward=text) == AgentOutcome(None, problem, has_failed=True)


def test_the_guides_wrapper_runs_a_command(agent: Agent) -> None:
    assert agent.run("run_command") == AgentOutcome(None)
    assert agent.read_note() == [{"prompt": "who are you?", "case": "run_command"}, "http://policy/v1"]
    assert agent.run("run_command", seed=3).has_failed  # NODE exits with its seed


@pytest.mark.parametrize("case", ["leave_thread", "leave_timer", "leave_daemon", "crash"])
def test_nothing_outlives_a_conversation_or_affects_the_next(agent: Agent, case: str) -> None:
    assert agent.run(case).has_failed == (case == "crash")
    wait_until(partial(has_ended, agent.read_note()), "the process has ended")
    assert agent.run("reward", reward=1) == AgentOutcome(1.0)


@pytest.mark.slow
def test_a_process_ends_even_if_rays_kill_is_lost(agent: Agent) -> None:
    with start_engine({}, agent=f"{agent.folder}/agent.py:solve") as engine:
        ray.get(engine.__ray_call__.remote(lambda _: setattr(sys.modules["ray"], "kill", lambda _: None)))
        assert ray.get(engine.run.remote({"case": "leave_thread"}, "http://policy/v1")) == AgentOutcome(None)
        wait_until(partial(has_ended, agent.read_note()), "the process has ended")


NOT_REPEATABLE = {
    "registry": "import prometheus_client\nprometheus_client.Counter('calls', '')\ndef solve(row): return 1",
    "client": f"""
import openai, os
def solve(row):
    url = os.environ["OPENAI_BASE_URL"]
    assert vars(openai).setdefault("first_url", url) == url, {URL_IS_CLOSED!r}
    return 1
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("case", NOT_REPEATABLE)
def test_state_in_an_installed_package_costs_no_conversation(ray_cluster: Any, tmp_path: Path, case: str) -> None:
    (tmp_path / "agent.py").write_text(NOT_REPEATABLE[case])
    with start_engine({}, agent=f"{tmp_path}/agent.py:solve") as engine:
        for url in ("http://first/v1", "http://second/v1"):
            assert ray.get(engine.run.remote({}, url)) == AgentOutcome(1.0)


HANGING = """
import os, re, subprocess

class Hanging:
    def __init__(self, folder):
        self.folder = folder

    def __enter__(self):
        pass

    def __exit__(self, *error):
        self.file.with_suffix(".exited").touch()

    def reset(self, prompt):
        self.file = self.folder / prompt
        self.file.write_text(str(subprocess.Popen(["sleep", "1000"], start_new_session=True).pid))
        if prompt == "regex":
            re.match(r"(a+)+$", "a" * 40 + "b")
        if prompt == "c_code":
            sum(range(10**15))

    def get_reward(self):
        return 1
"""


@pytest.mark.slow
def test_a_timeout_ends_only_its_conversation_and_its_children(ray_cluster: Any, tmp_path: Path) -> None:
    """The environment is a Python object with arguments, which the actors can't import, as in a notebook."""
    file = tmp_path / "hanging.py"
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(HANGING, file, "exec"), namespace)
    environment = partial(namespace["Hanging"], folder=tmp_path)
    cases = ("c_code", "regex", "healthy")
    with (
        scripted_model(lambda _: {"content": "done"}) as policy,
        start_engine({}, environment=environment, timeout_s=5, tool_timeout_s=2) as engine,
    ):
        c_code, regex, healthy = ray.get([engine.run.remote({"prompt": case}, policy.address) for case in cases])
        for case in cases:
            wait_until(partial(has_ended, int((tmp_path / case).read_text())), f"the child of {case} has ended")
    assert c_code == AgentOutcome(None, "did not finish within 5 s", has_failed=True)
    assert regex.has_failed
    assert f"{file}, line 18" in regex.problem
    assert (tmp_path / "regex.exited").exists()
    assert healthy == AgentOutcome(1.0)


WAITING = '''
import os, pathlib, subprocess
import openai, torch

class Waiting:
    def reset(self, prompt):
        if prompt == "wait":
            script = "sleep 1000 & echo $PPID $$ $! > new; mv new processes; wait"
            subprocess.run(script, shell=True, cwd=pathlib.Path(__file__).parent)

    def look(self):
        """Looks around."""

    def get_reward(self):
        openai.OpenAI().chat.completions.create(model="judge", messages=[])
        return torch.rand(1)
'''


@pytest.mark.slow
def test_conversations_overlap_without_free_cpus_and_end_with_their_engine(ray_cluster: Any, tmp_path: Path) -> None:
    (tmp_path / "waiting.py").write_text(WAITING)
    with ExitStack() as stack:
        all_cpus = ray.util.placement_group([{"CPU": ray.available_resources()["CPU"]}])
        stack.callback(ray.util.remove_placement_group, all_cpus)
        assert all_cpus.wait(300)
        policy = stack.enter_context(scripted_model(lambda _: {"content": "done"}))
        paid = stack.enter_context(scripted_model(lambda _: {}))
        variables = {"OPENAI_BASE_URL": paid.address, "OPENAI_API_KEY": "the-users-key"}
        engine = stack.enter_context(start_engine(variables, environment=f"{tmp_path}/waiting.py:Waiting"))
        engine.run.remote({"prompt": "wait"}, policy.address)
        wait_until((tmp_path / "processes").exists, "the first conversation is waiting")
        outcome = ray.get(engine.run.remote({}, policy.address, 5))
        process_ids = list(map(int, (tmp_path / "processes").read_text().split()))
        assert not any(map(has_ended, process_ids))
    wait_until(lambda: all(map(has_ended, process_ids)), "the actor, its child and its grandchild have ended")
    assert outcome == AgentOutcome(torch.rand(1, generator=torch.Generator().manual_seed(5)).item())
    assert [(one["tools"][0]["function"]["name"], one["key"]) for one in policy.requests] == [("look", "none")]
    assert [(one["model"], one["key"]) for one in paid.requests] == [("judge", "the-users-key")]


KILLED_ACTOR = """
import os
from raylm.rollouts.agents.actor import AgentActor, RolloutConfig

AgentActor(RolloutConfig())
os.system("sleep 1000 >/dev/null & echo $!")
os._exit(0)
"""


@pytest.mark.integration
def test_an_actors_grandchildren_end_even_if_ray_is_gone() -> None:
    process_id = int(subprocess.check_output([sys.executable, "-c", KILLED_ACTOR], process_group=0))
    wait_until(partial(has_ended, process_id), "the grandchild has ended")


@pytest.mark.slow
def test_an_environment_that_its_actor_cannot_load_fails_its_conversation(ray_cluster: Any) -> None:
    with start_engine({}, environment="no_such_package:Shop") as engine:
        outcome = ray.get(engine.run.remote({}, "http://unused"))
    assert outcome.has_failed
    assert "no_such_package" in outcome.problem


@pytest.mark.parametrize("name", ["broken.py:solve", "exits.py:solve", "broken.py", "node agent.js"])
def test_an_agent_that_cannot_be_imported_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "broken.py").write_text("import no_such_package")
    (tmp_path / "exits.py").write_text("raise SystemExit(0)")
    with pytest.raises(ConfigError) as raised:
        inspect_agent(RolloutConfig(agent=f"{tmp_path}/{name}"))
    assert raised.value.where == "rollout.agent"


def test_an_agent_is_checked_without_calling_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = "import openai\nopenai.OpenAI(max_retries=0).chat.completions.create(model='any', messages=[])"
    (tmp_path / "warms_up.py").write_text(code)
    with scripted_model(lambda _: {}) as paid:
        monkeypatch.setenv("OPENAI_BASE_URL", paid.address)
        inspect_agent(RolloutConfig(agent=f"{tmp_path}/warms_up.py:solve"))
    assert paid.requests == []
    assert os.environ["OPENAI_BASE_URL"] == paid.address
    assert "warms_up" not in sys.modules
