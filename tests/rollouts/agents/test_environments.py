"""How environments are loaded and talk to the model, in this process. test_runner.py runs them in actors."""

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.context import AgentContext
from raylm.rollouts.agents.environments import load_environment
from raylm.rollouts.agents.protocol import AgentOutcome, Assignment, Seeds
from tests.rollouts.agents.conversations import Message, Request, ScriptedModel, call_tool, scripted_model, to_json
from tests.support.notebook import run_cells

pytestmark = pytest.mark.integration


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


SANDBOX = '''
import asyncio, os, pathlib, re, time

HERE = pathlib.Path(__file__).parent

class Sandbox:
    shell = staticmethod(os.getcwd)

    async def reset(self, prompt):
        self.case, self.secret, self.peek = prompt.split()[0], 17, lambda: 17
        self.jobs = asyncio.Queue()
        self.worker = asyncio.create_task(self._work())
        if self.case == "last":
            return " query"
        if self.case == "shadowed":
            self.query = 17
        if self.case == "failed_reset":
            raise OSError("no image")

    async def _work(self):
        while True:
            (await self.jobs.get()).set_result(None)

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
        while self.case == "retries":
            try:
                time.sleep(1000)
            except Exception:
                pass
        if self.case == "own_loop":
            asyncio.run(asyncio.sleep(0))
        if self.case == "regex":
            re.match(r"(a+)+$", "a" * 40 + "b")
        if self.case == "raises":
            raise ConnectionError("no network")
        return "too long" if self.case == "long" else "ran"

    def step(self, text):
        return "again" if self.case == "endless" else None

    def get_reward(self):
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
    "secrets secret peek shell close reset _work __init__",
    "shadowed query",
    "connection query query",
    "hung_task listen query",
    "own_loop query execute query",
    "endless",
    "failed_reset",
    "failed_close",
    "hung_close",
    *(f"{case} execute" for case in ("retries", "regex", "raises", "long")),
    "last",
)


@dataclass
class SandboxRun:
    """The conversations of SANDBOX by case. results: what the tools returned to the model."""

    folder: Path
    outcomes: dict[str, AgentOutcome]
    results: dict[str, list[str]]
    policy: ScriptedModel


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory: pytest.TempPathFactory) -> SandboxRun:
    folder = tmp_path_factory.mktemp("sandbox")
    (folder / "sandbox.py").write_text(SANDBOX)
    config = RolloutConfig(environment=f"{folder}/sandbox.py:Sandbox")
    environment = load_environment(config)
    schemas = environment.build_schemas()
    outcomes = []
    with scripted_model(follow_prompt) as policy, asyncio.Runner() as runner:
        for prompt in PROMPTS:
            hangs = prompt.startswith(("hung", "retries", "regex"))
            context = AgentContext(runner.get_loop(), call_timeout_s=1 if hangs else 300)
            assignment = Assignment(to_json({"prompt": prompt}), policy.address, Seeds(0, 0))
            outcomes.append(context.run(partial(environment.run_episode, config, schemas, assignment, context)))
    results = {}
    for request in policy.requests:
        messages = request["messages"]
        results[messages[0]["content"].split()[0]] = [one["content"] for one in messages if one["role"] == "tool"]
    cases = [prompt.split()[0] for prompt in PROMPTS]
    return SandboxRun(folder, dict(zip(cases, outcomes, strict=True)), results, policy)


def test_only_declared_tools_can_be_called(sandbox: SandboxRun) -> None:
    assert [tool["function"]["name"] for tool in sandbox.policy.requests[0]["tools"]] == ["execute", "listen", "query"]
    assert sandbox.results["secrets"] == [f"Error: there is no tool {name}." for name in PROMPTS[0].split()[1:]]
    assert sandbox.results["shadowed"] == ["rows"]


def test_a_conversation_has_one_event_loop(sandbox: SandboxRun) -> None:
    assert sandbox.results["connection"] == ["rows", "rows"]
    assert sandbox.results["own_loop"] == ["rows", "ran", "rows"]
    assert sandbox.results["hung_task"] == ["Error: TimeoutError: no result after 1 s", "rows"]


@pytest.mark.parametrize("case", ["retries", "regex"])
def test_a_tool_cannot_escape_its_time_limit(sandbox: SandboxRun, case: str) -> None:
    assert sandbox.results[case] == ["Error: TimeoutError: no result after 1 s"]
    assert sandbox.outcomes[case].reward == 1


@pytest.mark.parametrize("case", ["connection", "failed_reset", "failed_close", "regex"])
def test_a_conversation_is_cleaned_up(sandbox: SandboxRun, case: str) -> None:
    assert (sandbox.folder / f"{case}.closed").exists()


def test_a_bad_close_does_not_cost_the_reward(sandbox: SandboxRun) -> None:
    assert sandbox.outcomes["hung_close"].reward == 1
    assert sandbox.outcomes["hung_close"].problem.startswith("close raised TimeoutError")
    assert sandbox.outcomes["failed_close"].reward == 1
    assert sandbox.outcomes["failed_close"].problem.startswith("close raised OSError: no container")


@pytest.mark.parametrize(("case", "limit"), [("endless", "rollout.max_turns"), ("long", "data.max_seq_len")])
def test_a_limit_that_ends_a_conversation_is_reported(sandbox: SandboxRun, case: str, limit: str) -> None:
    assert sandbox.outcomes[case] == AgentOutcome(
        1.0, f"the conversation ended because it has reached {limit}", is_truncated=True
    )


def test_a_tools_error_goes_to_the_model(sandbox: SandboxRun) -> None:
    raised = sandbox.outcomes["raises"]
    assert raised.reward == 1
    assert raised.problem.startswith(f"execute raised ConnectionError: no network ({sandbox.folder}/sandbox.py, line")
    assert sandbox.results["raises"] == ["Error: ConnectionError: no network"]


def test_reset_can_add_to_the_prompt(sandbox: SandboxRun) -> None:
    assert sandbox.results["last"] == ["rows"]


def test_functions_can_be_tools(tmp_path: Path) -> None:
    text = 'def add(first: int, second: int) -> int:\n    """Adds.\n\n    Args:\n        first: A number.\n'
    (tmp_path / "tools.py").write_text(f'{text}        second: Another.\n    """\n\ndef bad(x):\n    "Does it."\n')
    (tool,) = load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:add",))).build_schemas()
    assert tool["function"]["parameters"]["required"] == ["first", "second"]
    with pytest.raises(ConfigError, match="a type annotation"):
        load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:bad",))).build_schemas()


SHOP = '''
class Shop:
    def close(self, ticket: int):
        """Closes a ticket.

        Args:
            ticket: Its number.
        """

def make_tool():
    def buy(item: str):
        """Buys an item.

        Args:
            item: its name
        """
    return buy
'''


def test_a_close_method_that_needs_arguments_is_a_tool() -> None:
    (schema,) = load_environment(RolloutConfig(environment=run_cells(SHOP)["Shop"])).build_schemas()
    assert schema["function"]["name"] == "close"


def test_each_tool_needs_its_own_name() -> None:
    make_tool = run_cells(SHOP)["make_tool"]
    (schema,) = load_environment(RolloutConfig(environment=[make_tool()])).build_schemas()
    assert schema["function"]["name"] == "buy"
    for tools in ([make_tool(), make_tool()], [partial(make_tool(), item="tea")]):
        with pytest.raises(ConfigError, match="has no unique name"):
            load_environment(RolloutConfig(environment=tools))
