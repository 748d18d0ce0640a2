"""What an agent gets and may return, and how an environment's tools are found."""

import json
import random
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.environments import load_environment
from raylm.rollouts.agents.runner import AgentOutcome, Seeds
from tests.rollouts.agents.conversations import install, run, scripted_model
from tests.support.notebook import run_cells

AGENT = """
import json, os, pathlib, random, sys
import numpy as np
import torch
from openai import AsyncOpenAI
import library

AT_IMPORT = random.random()
FIXED = random.Random(7)

async def solve(row):
    case = row["case"]
    if case == "fails":
        raise KeyError("no such product")
    if case == "asks":
        asked = [{"role": "user", "content": row["prompt"]}]
        reply = await AsyncOpenAI().chat.completions.create(model="any", messages=asked)
        return len(reply.choices[0].message.content)
    notes = {
        "global": [AT_IMPORT, np.random.random(), torch.rand(1).item()],
        "fixed": FIXED.random(),
        "seeds": [os.environ["RAYLM_SEED"], os.environ["RAYLM_GROUP_SEED"]],
        "random hashes": sys.flags.hash_randomization,
        "user's key": os.environ["RAYLM_USER_OPENAI_API_KEY"],
        "importer": library.IMPORTED_BY,
    }
    pathlib.Path(__file__).with_name(f"{case}.json").write_text(json.dumps(notes))
    return {"word": "good", "digits": "1250", "bytes": b"7"}.get(case)
"""
SEEDS = {"first": 1, "second": 2, "fails": 3, "asks": 4, "word": 5, "digits": 6, "bytes": 7}


@dataclass
class AgentRun:
    """The conversations of AGENT by case. They share a fork server, which takes seconds to start."""

    file: Path
    outcomes: dict[str, AgentOutcome]

    def read_notes(self, case: str) -> dict[str, Any]:
        return json.loads(self.file.with_name(f"{case}.json").read_text())


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> AgentRun:
    file = tmp_path_factory.mktemp("agent") / "agent.py"
    file.write_text(AGENT)
    with scripted_model(lambda _: {"content": "hello"}) as model, pytest.MonkeyPatch.context() as patch:
        patch.delenv("OPENAI_API_KEY", raising=False)
        patch.delenv("PYTHONHASHSEED", raising=False)
        install(file.parent, patch, "library", "import os\nIMPORTED_BY = os.getpid()")
        seeds = [Seeds(seed, group=9) for seed in SEEDS.values()]
        outcomes = run(model.address, [{"case": case} for case in SEEDS], seeds, agent=f"{file}:solve")
    return AgentRun(file, dict(zip(SEEDS, outcomes, strict=True)))


@pytest.mark.integration
def test_an_agent_needs_no_api_key_to_reach_the_model(agent: AgentRun) -> None:
    assert agent.outcomes["asks"] == AgentOutcome(5.0)
    assert agent.read_notes("first")["user's key"] == "none"


@pytest.mark.integration
def test_an_error_names_its_line(agent: AgentRun) -> None:
    problem = f"raised KeyError: 'no such product' ({agent.file}, line 14)"
    assert agent.outcomes["fails"] == AgentOutcome(None, problem, has_failed=True)


@pytest.mark.integration
@pytest.mark.parametrize(("case", "value"), [("word", "'good'"), ("digits", "'1250'"), ("bytes", "b'7'")])
def test_a_text_is_no_reward(agent: AgentRun, case: str, value: str) -> None:
    assert agent.outcomes[case] == AgentOutcome(None, f"returned {value} instead of a number", has_failed=True)


@pytest.mark.integration
@pytest.mark.parametrize("case", ["first", "second"])
def test_only_the_global_generators_get_the_conversations_seed(agent: AgentRun, case: str) -> None:
    assert agent.outcomes[case] == AgentOutcome(None)
    seed = SEEDS[case]
    notes = agent.read_notes(case)
    assert notes["global"] == [
        random.Random(seed).random(),
        np.random.RandomState(seed).random(),
        torch.rand(1, generator=torch.Generator().manual_seed(seed)).item(),
    ]
    assert notes["fixed"] == random.Random(7).random()
    assert notes["seeds"] == [str(seed), "9"]
    assert not notes["random hashes"]


@pytest.mark.integration
def test_an_installed_package_is_imported_by_each_conversation(agent: AgentRun) -> None:
    assert agent.read_notes("first")["importer"] != agent.read_notes("second")["importer"]


@pytest.mark.integration
def test_an_agent_can_be_a_command(tmp_path: Path) -> None:
    file = tmp_path / "out"
    command = f"sh -c 'cat > {file}; echo $OPENAI_BASE_URL >> {file}'"
    assert run("http://policy/v1", [{"bonus": 1}], agent=command) == [AgentOutcome(None)]
    assert file.read_text() == '{"prompt": "who are you?", "bonus": 1}http://policy/v1\n'


def test_functions_can_be_tools(tmp_path: Path) -> None:
    text = 'def add(first: int, second: int) -> int:\n    """Adds.\n\n    Args:\n        first: A number.\n'
    (tmp_path / "tools.py").write_text(f'{text}        second: Another.\n    """\n\ndef bad(x):\n    "Does it."\n')
    (tool,) = load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:add",))).schemas
    assert tool["function"]["parameters"]["required"] == ["first", "second"]
    with pytest.raises(ConfigError, match="a type annotation"):
        load_environment(RolloutConfig(environment=(f"{tmp_path}/tools.py:bad",)))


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
    (schema,) = load_environment(RolloutConfig(environment=run_cells(SHOP)["Shop"])).schemas
    assert schema["function"]["name"] == "close"


def test_each_tool_needs_its_own_name() -> None:
    make_tool = run_cells(SHOP)["make_tool"]
    (schema,) = load_environment(RolloutConfig(environment=[make_tool()])).schemas
    assert schema["function"]["name"] == "buy"
    for tools in ([make_tool(), make_tool()], [partial(make_tool(), item="tea")]):
        with pytest.raises(ConfigError, match="has no unique name"):
            load_environment(RolloutConfig(environment=tools))
