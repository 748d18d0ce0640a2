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
from pathlib import Path
from typing import Any

import psutil
import pytest

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.runner import AgentOutcome, AgentRunner, Seeds, inspect_agent
from raylm.rollouts.rewards import check_rewards
from tests.conftest import is_running
from tests.rollouts.agents.conversations import Message, Request, ScriptedModel, call_tool, run, scripted_model
from tests.waiting import wait_until

pytestmark = pytest.mark.integration  # each agent starts Python with PyTorch


def follow_prompt(request: Request) -> Message:
    """Calls the tools that the prompt lists, and then responds with text."""
    names = request["messages"][0]["content"].split()[1:] if "tools" in request else []
    num_results = sum(message["role"] == "tool" for message in request["messages"])
    return call_tool(names[num_results]) if num_results < len(names) else {"content": "done"}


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
import asyncio, atexit, multiprocessing, os, pathlib, signal, subprocess, tempfile, time
from concurrent.futures import ProcessPoolExecutor
from openai import OpenAI

HERE = pathlib.Path(__file__).parent
judge = OpenAI()
LOG = open(HERE / "log", "a")

class Sandbox:
    shell = staticmethod(os.getcwd)

    async def reset(self, prompt):
        self.case, self.secret, self.peek = prompt.split()[0], 17, lambda: 17
        self.folder = tempfile.TemporaryDirectory(prefix=f"{self.case}.folder", dir=HERE)
        self.jobs = asyncio.Queue()
        self.worker = asyncio.create_task(self._work())
        atexit.register((HERE / f"{self.case}.atexit").touch)
        print(self.case, file=LOG)
        if self.case == "shadowed":
            self.query = 17
        if self.case == "failed_reset":
            raise OSError("no image")

    async def _work(self):
        while True:
            (await self.jobs.get()).set_result("rows")

    def _remember(self, pid):
        (HERE / f"{self.case}.pid").write_text(str(pid))

    async def query(self) -> str:
        """Uses the connection of reset."""
        self.jobs.put_nowait(result := asyncio.get_running_loop().create_future())
        return await result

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
        return "ran"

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
    "judged",
    "endless",
    "failed_reset",
    "failed_close",
    "hung_close",
    *(f"{case} execute" for case in ("joined_process", "left_process", "executor", "pool", "daemon")),
    *(f"{case} execute" for case in ("own_alarm", "retries", "c_code")),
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


@pytest.mark.parametrize("case", ["joined_process", "own_alarm", "retries"])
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
    assert {path.suffix for path in sandbox.folder.glob(f"{case}.*")} - {".pid"} == {".closed", ".atexit"}
    assert case in (sandbox.folder / "log").read_text().split()


def test_a_bad_close_does_not_cost_the_reward(sandbox: SandboxRun) -> None:
    assert sandbox.outcomes["hung_close"] == AgentOutcome(1.0, "did not finish its cleanup within 9 s")
    assert sandbox.outcomes["failed_close"].reward == 1
    assert sandbox.outcomes["failed_close"].problem.startswith("close raised OSError: no container")


def test_the_limit_of_turns_is_reported(sandbox: SandboxRun) -> None:
    assert sandbox.outcomes["endless"] == AgentOutcome(
        1.0, "the conversation ended because it has reached rollout.max_turns"
    )


TICKETS = '''
import pathlib, time

class Tickets:
    def __enter__(self):
        self.file = pathlib.Path(__file__).with_name("state")
        self.file.write_text("open")

    def __exit__(self, *error):
        self.file.write_text("exited")

    def close(self, ticket: int) -> str:
        """Closes a ticket.

        Args:
            ticket: Its number.
        """

    def get_reward(self):
        time.sleep(1000)
'''


def test_a_context_manager_is_exited_after_a_timeout(policy: ScriptedModel, tmp_path: Path) -> None:
    (tmp_path / "tickets.py").write_text(TICKETS)
    (outcome,) = run(policy.address, [{"prompt": "Help."}], environment=f"{tmp_path}/tickets.py:Tickets", timeout_s=6)
    assert outcome == AgentOutcome(
        None, f"did not end within 6 s ({tmp_path}/tickets.py, line 20, in get_reward)", True
    )
    assert (tmp_path / "state").read_text() == "exited"
    assert [tool["function"]["name"] for tool in policy.requests[0]["tools"]] == ["close"]


DICE = """
import json, multiprocessing, os, pathlib, random
import numpy as np
import torch
import names

AT_IMPORT = np.random.random()
random.seed(42)
UNSEEDED, FIXED, LEGACY = np.random.default_rng(), np.random.default_rng(0), np.random.RandomState(0)
PLAIN, TORCH = random.Random(7), torch.Generator()

def draw():
    return random.Random().random()

def solve(row):
    with multiprocessing.Pool(1) as pool:
        in_child = pool.apply(draw)
    draws = {
        "at import": AT_IMPORT, "random": random.random(), "numpy": np.random.random(), "torch": torch.rand(1).item(),
        "unseeded": UNSEEDED.random(), "fixed": FIXED.random(), "legacy": LEGACY.random(), "plain": PLAIN.random(),
        "torch generator": torch.rand(1, generator=TORCH).item(), "new": np.random.default_rng().random(),
        "new plain": draw(), "in child": in_child, "library": names.GENERATOR.random(),
        "variable": os.environ["RAYLM_SEED"],
    }
    shared = [random.Random(int(os.environ["RAYLM_GROUP_SEED"])).random(), hash("text"), names.IMPORTED_BY]
    pathlib.Path(row["file"]).write_text(json.dumps([draws, shared]))
"""


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, code: str) -> None:
    """Makes a module that counts as an installed package."""
    (folder / "site-packages").mkdir(exist_ok=True)
    (folder / "site-packages" / f"{name}.py").write_text(code)
    monkeypatch.syspath_prepend(folder / "site-packages")


def test_each_conversation_has_its_own_reproducible_numbers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, monkeypatch, "names", "import os, random\nGENERATOR = random.Random()\nIMPORTED_BY = os.getpid()")
    (tmp_path / "dice.py").write_text(DICE)

    def draw(*numbers: int) -> list[Any]:
        rows = [{"file": f"{tmp_path}/{number}.json"} for number in numbers]
        seeds = [Seeds(number, group=5) for number in numbers]
        assert run("", rows, seeds, agent=f"{tmp_path}/dice.py:solve") == [AgentOutcome(None)] * len(rows)
        return [json.loads(Path(row["file"]).read_text()) for row in rows]

    (first, first_shared), (second, second_shared) = draw(1, 2)
    assert [name for name in first if first[name] == second[name]] == []
    assert len(set(first.values())) == len(first)
    assert first_shared == second_shared  # so the library was imported only once
    _, (repeated, repeated_shared) = draw(3, 1)  # in another server, at another place
    assert repeated == first
    assert repeated_shared[:2] == first_shared[:2]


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
    if row["has_judge"]:
        ask(judge, "judge")
    return 1
"""


@pytest.mark.parametrize("has_key", [True, False])
def test_a_client_that_an_agent_creates_on_import_talks_to_the_policy(
    policy: ScriptedModel, paid_service: ScriptedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_key: bool
) -> None:
    monkeypatch.setenv("OPENAI_API_BASE", paid_service.address)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    if not has_key:
        monkeypatch.delenv("OPENAI_API_KEY")
    install(tmp_path, monkeypatch, "company_llm", "import openai\nclient = openai.OpenAI()")
    (tmp_path / "my project").mkdir()
    (tmp_path / "my project/clients.py").write_text(CLIENTS)
    agent = f"{tmp_path}/my project/clients.py:solve"
    check_rewards(RolloutConfig(agent=agent))
    assert "clients" not in sys.modules
    assert run(policy.address, [{"has_judge": has_key}], agent=agent) == [AgentOutcome(1.0)]
    assert [one["model"] for one in policy.requests] == ["warm-up", "at import", "of a package", "old variable"]
    assert [(one["model"], one["key"]) for one in paid_service.requests] == [("judge", "the-users-key")] * has_key


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("import no_such_package", "cannot load .* No module named 'no_such_package'"),
        ("import os; os._exit(3)", "ended its process with exit code 3"),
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
    with pytest.raises(ConfigError, match="has no method get_reward"):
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
