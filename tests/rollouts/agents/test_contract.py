"""What agents and environments can rely on (docs/online-training.md), with code as people write them.

Starting a fork server takes seconds, so the cases of one program are rows that run at the same time.
"""

import asyncio
import json
import os
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.runner import AgentOutcome, AgentRunner, Seeds, inspect_agent
from raylm.rollouts.checks import check_rewards
from tests.rollouts.agents.conversations import Message, Request, ScriptedModel, call_tool, install, run, scripted_model
from tests.support.processes import is_running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration  # each agent starts Python with PyTorch


def follow_prompt(request: Request) -> Message:
    """Calls the tools that the prompt lists, and then responds with text."""
    if request["messages"][-1].get("content") == "too long":
        return {"error": {"message": "This prompt is longer than the maximum model length of 8."}}
    names = request["messages"][0]["content"].split()[1:] if "tools" in request else []
    num_results = sum(message["role"] == "tool" for message in request["messages"])
    if num_results >= len(names):
        return {"content": "done"}
    name = names[num_results]
    return call_tool(name, table="rows") if name == "query" else call_tool(name)


@pytest.fixture
def policy() -> Iterator[ScriptedModel]:
    with scripted_model(follow_prompt) as model:
        yield model


@pytest.fixture
def paid_service(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedModel]:
    with scripted_model(follow_prompt) as model:
        monkeypatch.setenv("OPENAI_BASE_URL", model.address)
        monkeypatch.setenv("OPENAI_API_KEY", "the-users-key")
        yield model


def has_ended(pid_file: Path) -> bool:
    with suppress(psutil.NoSuchProcess):
        return not is_running(psutil.Process(int(pid_file.read_text())))
    return True


SANDBOX = '''
import asyncio, multiprocessing, os, pathlib, re, signal, subprocess, time
from concurrent.futures import ProcessPoolExecutor
from openai import OpenAI

HERE = pathlib.Path(__file__).parent
judge = OpenAI()

class Sandbox:
    shell = staticmethod(os.getcwd)

    async def reset(self, prompt):
        self.case, self.secret, self.peek = prompt.split()[0], 17, lambda: 17
        self.jobs = asyncio.Queue()
        self.worker = asyncio.create_task(self._work())
        (HERE / f"{self.case}.started").touch()
        while self.case == "waits_for_last" and not (HERE / "last.started").exists():
            time.sleep(0.05)
        if self.case == "last":
            return " query"
        if self.case == "shadowed":
            self.query = 17
        if self.case == "failed_reset":
            raise OSError("no image")

    async def _work(self):
        while True:
            (await self.jobs.get()).set_result(None)

    def _remember(self, pid):
        (HERE / f"{self.case}.pid").write_text(str(pid))

    async def query(self, table: str) -> str:
        """Uses the connection of reset.

        Args:
            table: Its name.
        """
        self.jobs.put_nowait(result := asyncio.get_running_loop().create_future())
        await result
        return table

    async def listen(self) -> str:
        """Waits forever."""
        await asyncio.Event().wait()

    def execute(self) -> str:
        """Runs code."""
        if self.case in ("joined_process", "left_process"):
            process = multiprocessing.Process(target=time.sleep, args=(1000,), daemon=self.case == "joined_process")
            process.start()
            self._remember(process.pid)
            process.join(None if process.daemon else 0)
        if self.case == "executor":
            self.pool = ProcessPoolExecutor(1)
            self._remember(self.pool.submit(os.getpid).result())
        if self.case == "pool":
            self.pool = multiprocessing.Pool(1)
            self._remember(self.pool.apply(os.getpid))
        if self.case == "daemon":
            script = "trap '' TERM; sleep 1000 >/dev/null & echo $!"
            self._remember(int(subprocess.check_output(script, shell=True, start_new_session=True)))
        if self.case == "own_alarm":
            signal.alarm(0)
            time.sleep(1000)
        while self.case == "retries":
            try:
                time.sleep(1000)
            except Exception:
                pass
        if self.case == "c_code":
            self._remember(os.getpid())
            sum(range(10**15))
        if self.case == "own_loop":
            asyncio.run(asyncio.sleep(0))
        if self.case == "regex":
            re.match(r"(a+)+$", "a" * 40 + "b")
        if self.case == "raises":
            raise ConnectionError("no network")
        if self.case == "exits":
            os._exit(3)
        return "too long" if self.case == "long" else "ran"

    def step(self, text):
        return "again" if self.case == "endless" else None

    def get_reward(self):
        if self.case == "judged":
            judge.chat.completions.create(model="judge", messages=[{"role": "user", "content": "Rate."}])
            OpenAI().chat.completions.create(model="judge", messages=[{"role": "user", "content": "Rate."}])
        return 1

    async def close(self):
        """Removes the container."""
        (HERE / f"{self.case}.closed").touch()
        if self.case == "failed_close":
            raise OSError("no container")
        if self.case == "hung_close":
            time.sleep(1000)
'''
PROMPTS = (
    "secrets secret peek shell close reset _remember __init__",
    "shadowed query",
    "connection query query",
    "hung_task listen query",
    "own_loop query execute query",
    "waits_for_last",
    "judged",
    "endless",
    "failed_reset",
    "failed_close",
    "hung_close",
    *(f"{case} execute" for case in ("joined_process", "left_process", "executor", "pool", "daemon")),
    *(f"{case} execute" for case in ("own_alarm", "retries", "regex", "c_code", "raises", "exits", "long")),
    "last",
)


@dataclass
class SandboxRun:
    """The conversations of SANDBOX by case. results: what the tools returned to the model."""

    folder: Path
    outcomes: dict[str, AgentOutcome]
    results: dict[str, list[str]]
    policy: ScriptedModel
    paid_service: ScriptedModel


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory: pytest.TempPathFactory) -> SandboxRun:
    folder = tmp_path_factory.mktemp("sandbox")
    (folder / "sandbox.py").write_text(SANDBOX)
    with (
        scripted_model(follow_prompt) as policy,
        scripted_model(follow_prompt) as paid,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("OPENAI_BASE_URL", paid.address)
        patch.setenv("OPENAI_API_KEY", "the-users-key")
        rows = [{"prompt": prompt} for prompt in PROMPTS]
        outcomes = run(policy.address, rows, environment=f"{folder}/sandbox.py:Sandbox", tool_timeout_s=4)
    results = {}
    for request in policy.requests:
        messages = request["messages"]
        results[messages[0]["content"].split()[0]] = [one["content"] for one in messages if one["role"] == "tool"]
    cases = [prompt.split()[0] for prompt in PROMPTS]
    return SandboxRun(folder, dict(zip(cases, outcomes, strict=True)), results, policy, paid)


def test_only_declared_tools_can_be_called(sandbox: SandboxRun) -> None:
    assert [tool["function"]["name"] for tool in sandbox.policy.requests[0]["tools"]] == ["execute", "listen", "query"]
    assert sandbox.results["secrets"] == [f"Error: there is no tool {name}." for name in PROMPTS[0].split()[1:]]
    assert sandbox.results["shadowed"] == ["rows"]


def test_a_conversation_has_one_event_loop(sandbox: SandboxRun) -> None:
    assert sandbox.results["connection"] == ["rows", "rows"]
    assert sandbox.results["own_loop"] == ["rows", "ran", "rows"]
    assert sandbox.results["hung_task"] == ["Error: TimeoutError: no result after 4 s", "rows"]


def test_the_judge_of_an_environment_is_the_users_service(sandbox: SandboxRun) -> None:
    assert [(one["model"], one["key"]) for one in sandbox.paid_service.requests] == [("judge", "the-users-key")] * 2
    assert {(one["model"], one["key"]) for one in sandbox.policy.requests} == {("policy", "none")}


@pytest.mark.parametrize("case", ["left_process", "executor", "pool", "daemon"])
def test_child_processes_neither_delay_nor_outlive_a_conversation(sandbox: SandboxRun, case: str) -> None:
    assert sandbox.outcomes[case] == AgentOutcome(1.0)
    assert has_ended(sandbox.folder / f"{case}.pid")


@pytest.mark.parametrize("case", ["joined_process", "own_alarm", "retries", "regex"])
def test_a_tool_cannot_escape_its_time_limit(sandbox: SandboxRun, case: str) -> None:
    assert sandbox.results[case] == ["Error: TimeoutError: no result after 4 s"]
    assert sandbox.outcomes[case].reward == 1


def test_a_tool_that_cannot_be_interrupted_is_killed(sandbox: SandboxRun) -> None:
    outcome = sandbox.outcomes["c_code"]
    assert outcome.has_failed
    assert outcome.problem.startswith(f"execute could not be interrupted after 4 s ({sandbox.folder}/sandbox.py, line")
    assert has_ended(sandbox.folder / "c_code.pid")


@pytest.mark.parametrize("case", ["connection", "failed_reset", "failed_close", "executor", "joined_process"])
def test_a_conversation_is_cleaned_up(sandbox: SandboxRun, case: str) -> None:
    assert (sandbox.folder / f"{case}.closed").exists()


def test_a_bad_close_does_not_cost_the_reward(sandbox: SandboxRun) -> None:
    assert sandbox.outcomes["hung_close"] == AgentOutcome(1.0, "did not finish its cleanup within 9 s")
    assert sandbox.outcomes["failed_close"].reward == 1
    assert sandbox.outcomes["failed_close"].problem.startswith("close raised OSError: no container")


@pytest.mark.parametrize(("case", "limit"), [("endless", "rollout.max_turns"), ("long", "data.max_seq_len")])
def test_a_limit_that_ends_a_conversation_is_reported(sandbox: SandboxRun, case: str, limit: str) -> None:
    assert sandbox.outcomes[case] == AgentOutcome(
        1.0, f"the conversation ended because it has reached {limit}", is_truncated=True
    )


def test_a_bad_tool_costs_at_most_its_own_conversation(sandbox: SandboxRun) -> None:
    raised = sandbox.outcomes["raises"]
    assert raised.reward == 1
    assert raised.problem.startswith(f"execute raised ConnectionError: no network ({sandbox.folder}/sandbox.py, line")
    assert sandbox.results["raises"] == ["Error: ConnectionError: no network"]
    assert sandbox.outcomes["exits"] == AgentOutcome(None, "exited with code 3", has_failed=True)


def test_conversations_run_at_the_same_time(sandbox: SandboxRun) -> None:
    assert sandbox.outcomes["waits_for_last"] == AgentOutcome(1.0)


def test_reset_can_add_to_the_prompt(sandbox: SandboxRun) -> None:
    assert sandbox.results["last"] == ["rows"]


HANGING = """
import re, subprocess

class Hanging:
    def __init__(self, folder):
        self.folder = folder

    def __enter__(self):
        (self.folder / "pid").write_text(str(subprocess.Popen(["sleep", "1000"]).pid))

    def __exit__(self, *error):
        (self.folder / "exited").touch()

    def reset(self, prompt, length):
        re.match(r"(a+)+$", "a" * length + "b")
"""


def test_a_timeout_exits_a_context_manager_and_ends_its_processes(tmp_path: Path) -> None:
    """The environment is a Python object with arguments, and the fork server can't import it, as in a notebook."""
    file = tmp_path / "hanging.py"
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(HANGING, file, "exec"), namespace)
    environment = partial(namespace["Hanging"], folder=tmp_path)
    (outcome,) = run("http://unused", [{"length": 40}], environment=environment, timeout_s=3)
    assert outcome == AgentOutcome(None, f"did not finish within 3 s ({file}, line 15, in reset)", has_failed=True)
    assert (tmp_path / "exited").exists()
    assert has_ended(tmp_path / "pid")


CLIENTS = """
import argparse, os
from openai import OpenAI
import company_llm

argparse.ArgumentParser().parse_args()
client = OpenAI()
judge = OpenAI(base_url=os.environ["RAYLM_USER_OPENAI_BASE_URL"], api_key=os.environ["RAYLM_USER_OPENAI_API_KEY"])

def ask(client, model):
    client.chat.completions.create(model=model, messages=[{"role": "user", "content": "Hello."}])

ask(client, "warm-up")

def solve(row):
    ask(client, "at import")
    ask(company_llm.client, "of a package")
    ask(OpenAI(base_url=os.environ["OPENAI_API_BASE"]), "old variable")
    ask(judge, "judge")
    return 1
"""


def test_a_client_that_an_agent_creates_on_import_talks_to_the_policy(
    policy: ScriptedModel, paid_service: ScriptedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OPENAI_API_BASE", paid_service.address)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    install(tmp_path, monkeypatch, "company_llm", "import openai\nclient = openai.OpenAI()")
    (tmp_path / "my project").mkdir()
    (tmp_path / "my project/clients.py").write_text(CLIENTS)
    agent = f"{tmp_path}/my project/clients.py:solve"
    check_rewards(RolloutConfig(agent=agent))
    assert "clients" not in sys.modules
    assert run(policy.address, [{}], agent=agent) == [AgentOutcome(1.0)]
    assert [one["model"] for one in policy.requests] == ["warm-up", "at import", "of a package", "old variable"]
    assert [(one["model"], one["key"]) for one in paid_service.requests] == [("judge", "the-users-key")]


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("import no_such_package", "cannot load .* No module named 'no_such_package'"),
        ("import os; os._exit(3)", "exited with code 3"),
    ],
)
def test_an_agent_that_cannot_be_imported_is_refused(tmp_path: Path, code: str, problem: str) -> None:
    (tmp_path / "agent.py").write_text(code)
    with pytest.raises(ConfigError, match=problem):
        inspect_agent(RolloutConfig(agent=f"{tmp_path}/agent.py:solve"))


def test_an_environment_is_checked_without_calling_its_service(paid_service: ScriptedModel, tmp_path: Path) -> None:
    call = "import openai\nPERSONA = openai.OpenAI().chat.completions.create(model='user', messages=[])\n"
    (tmp_path / "user.py").write_text(f"{call}class User:\n    pass\n")
    check_rewards(RolloutConfig(environment=f"{tmp_path}/user.py:User"))
    assert paid_service.requests == []
    (tmp_path / "silent.py").write_text("class User:\n    pass\n")
    with pytest.raises(ConfigError, match="has no get_reward method"):
        check_rewards(RolloutConfig(environment=f"{tmp_path}/silent.py:User"))


SCRIPT = """#!/bin/sh
cd "$(dirname "$0")"
trap 'sleep 0.2 && touch cleaned; exit' TERM
echo "$RAYLM_SEED $RAYLM_GROUP_SEED" > seeds
sleep 1000 &
echo $! > new && mv new pid
wait
"""


def test_a_command_is_stopped_in_order_when_its_caller_goes(tmp_path: Path) -> None:
    script = tmp_path / "my agent.sh"
    script.write_text(SCRIPT)
    os.chmod(script, 0o755)

    async def start_and_leave() -> None:
        with closing(AgentRunner(RolloutConfig(agent=str(script)))) as programs:
            task = asyncio.create_task(programs.run(json.dumps({"prompt": "", "columns": {}}), "", Seeds(3, 4)))
            await asyncio.to_thread(wait_until, (tmp_path / "pid").exists, "the command has started")
            task.cancel()

    asyncio.run(start_and_leave())
    wait_until((tmp_path / "cleaned").exists, "the command has cleaned up")
    wait_until(lambda: has_ended(tmp_path / "pid"), "its child has ended")
    assert (tmp_path / "seeds").read_text() == "3 4\n"
