"""Agents and environments, with a server that responds without a model."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import pytest

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.environments import load_environment
from raylm.rollouts.agents.runner import AgentOutcome
from tests.conftest import is_running
from tests.notebook import run_cells
from tests.rollouts.agents.conversations import Message, Request, call_tool, run, scripted_model
from tests.waiting import wait_until

pytestmark = pytest.mark.integration  # each test starts Python with transformers

SHOP = '''
import os, pathlib, re, time

HERE = pathlib.Path(__file__).parent

class Shop:
    """Its tool waits, and fails in the way that the row wants."""

    def reset(self, prompt, fault=""):
        self.fault, self.calls = fault, 0
        if not fault:  # waits for conversations at the same time; not in the tool, which has a time limit
            (HERE / f"{os.getpid()}.here").touch()
            while len(list(HERE.glob("*.here"))) < 4:
                time.sleep(0.05)
        return " Please."

    def search(self, query: str, limit: int = 3) -> str:
        """Finds products.

        Args:
            query: What to look for.
            limit: Maximum number of products.
        """
        self.calls += 1
        if self.calls > 1:
            return "the same"
        if self.fault == "raise":
            raise ConnectionError("the shop is closed")
        if self.fault == "sleep":
            time.sleep(1000)
        if self.fault == "regex":
            re.match(r"(a+)+$", "a" * 40 + "b")
        if self.fault == "exit":
            os._exit(3)
        if self.fault == "long":
            return "full"
        return f"{limit} times {query}"

    def get_reward(self):
        return self.calls
'''


def shop_with_three_calls(request: Request) -> Message:
    """Calls the tool three times, then repeats its last result."""
    results = [message["content"] for message in request["messages"] if message["role"] == "tool"]
    if "full" in results:
        return {"error": {"message": "This prompt is longer than the maximum model length of 8."}}
    if "tools" in request and len(results) < 3:
        return call_tool(request["tools"][0]["function"]["name"], query="tea")
    return {"content": results[-1] if results else "hello"}


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with scripted_model(shop_with_three_calls) as model:
        yield model.address


def test_a_bad_tool_costs_only_its_own_conversation(address: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    faults = ["raise", "sleep", "regex", "exit", "long", *[""] * 27]
    rows = [{"fault": fault} for fault in faults]
    outcomes = run(address, rows, environment=f"{tmp_path}/shop.py:Shop", tool_timeout_s=4)
    assert outcomes[4] == AgentOutcome(1.0, "the conversation ended because it has reached data.max_seq_len")
    assert outcomes[5:] == [AgentOutcome(3.0)] * 27
    raised, slept, searched, ended = outcomes[:4]
    assert (raised.reward, raised.problem.split("; ")[0].partition(" (")[0]) == (
        3,
        "search raised ConnectionError: the shop is closed",
    )
    assert f"{tmp_path}/shop.py, line" in raised.problem
    assert slept.reward == searched.reward == 3
    assert "search raised TimeoutError: no result after 4 s" in slept.problem
    assert "search raised TimeoutError: no result after 4 s" in searched.problem
    assert ended == AgentOutcome(None, "ended its process with exit code 3", has_failed=True)


AGENTS = """
import asyncio, pathlib, re, subprocess
from openai import AsyncOpenAI

async def solve(row):
    asked = [{"role": "user", "content": row["prompt"]}]
    reply = await AsyncOpenAI().chat.completions.create(model="any", messages=asked)
    return len(reply.choices[0].message.content) + row["bonus"]

def hang(row):
    pathlib.Path(__file__ + ".pid").write_text(str(subprocess.Popen(["sleep", "1234"]).pid))
    re.match(r"(a+)+$", "a" * 40 + "b")

def fail(row):
    raise KeyError("no such product")

def praise(row):
    return row["text"].encode() if row["as_bytes"] else row["text"]
"""


def test_an_agent_gets_its_row_and_the_url_of_the_model(address: str, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(AGENTS)
    rows = [{"bonus": 1}, {"bonus": 2}]
    assert run(address, rows, agent=f"{tmp_path}/agents.py:solve") == [AgentOutcome(6.0), AgentOutcome(7.0)]
    (failed,) = run(address, rows[:1], agent=f"{tmp_path}/agents.py:fail")
    assert failed.has_failed
    assert failed.problem.startswith("raised KeyError: 'no such product'")
    assert f"{tmp_path}/agents.py, line 15" in failed.problem


def test_a_text_is_no_reward(address: str, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(AGENTS)
    rows = [{"text": text, "as_bytes": as_bytes} for text, as_bytes in (("good", False), ("1250", False), ("7", True))]
    assert run(address, rows, agent=f"{tmp_path}/agents.py:praise") == [
        AgentOutcome(None, f"returned {value} instead of a number", has_failed=True)
        for value in ("'good'", "'1250'", "b'7'")
    ]


BROWSER = """
import asyncio

class Browser:
    "Leaves its own event loop marked as running between calls, as the synchronous API of Playwright does."

    def reset(self, prompt):
        self.loop = asyncio.new_event_loop()
        asyncio._set_running_loop(self.loop)

    def step(self, answer):
        assert asyncio.get_running_loop() is self.loop

    async def get_reward(self):
        await asyncio.sleep(0)
        return 1
"""


def test_an_environment_can_keep_its_own_event_loop_running(address: str, tmp_path: Path) -> None:
    (tmp_path / "browser.py").write_text(BROWSER)
    assert run(address, [{}], environment=f"{tmp_path}/browser.py:Browser") == [AgentOutcome(1.0)]


def test_an_agent_that_never_ends_is_stopped_with_all_its_processes(address: str, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(AGENTS)
    (hung,) = run(address, [{}], agent=f"{tmp_path}/agents.py:hang", timeout_s=3)
    assert f"did not end within 3 s ({tmp_path}/agents.py, line 12, in hang)" in hung.problem
    with suppress(psutil.NoSuchProcess):
        child = psutil.Process(int((tmp_path / "agents.py.pid").read_text()))
        wait_until(lambda: not is_running(child), "the agent's child process has ended", timeout_s=60)


def test_an_agent_can_be_a_command(address: str, tmp_path: Path) -> None:
    file = tmp_path / "out"
    command = f"sh -c 'cat > {file}; echo $OPENAI_BASE_URL >> {file}'"
    assert run(address, [{"bonus": 1}], agent=command) == [AgentOutcome(None)]
    assert file.read_text() == f'{{"prompt": "who are you?", "bonus": 1}}{address}\n'


def test_functions_can_be_tools(tmp_path: Path) -> None:
    text = 'def add(first: int, second: int) -> int:\n    """Adds.\n\n    Args:\n        first: A number.\n'
    (tmp_path / "tools.py").write_text(f'{text}        second: Another.\n    """\n\ndef bad(x):\n    "Does it."\n')
    (tool,) = load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:add",))).schemas
    assert tool["function"]["parameters"]["required"] == ["first", "second"]
    with pytest.raises(ConfigError, match="needs a type"):
        load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:bad",)))


PRICED_SHOP = '''
class Shop:
    def __init__(self, price):
        self.price = price

    def get_reward(self):
        return self.price

def make_tool():
    def buy(item: str):
        """Buys an item.

        Args:
            item: its name
        """
    return buy
'''


def test_an_environment_can_be_a_class_of_a_notebook_with_arguments() -> None:
    environment = partial(run_cells(PRICED_SHOP)["Shop"], price=0.5)
    with scripted_model(lambda _: {"content": "hello"}) as model:
        assert run(model.address, [{}], environment=environment) == [AgentOutcome(0.5)]


def test_each_tool_needs_its_own_name() -> None:
    make_tool = run_cells(PRICED_SHOP)["make_tool"]
    (schema,) = load_environment(RolloutConfig(environment=[make_tool()])).schemas
    assert schema["function"]["name"] == "buy"
    for tools in ([make_tool(), make_tool()], [partial(make_tool(), item="tea")]):
        with pytest.raises(ConfigError, match="has no name of its own"):
            load_environment(RolloutConfig(environment=tools))
