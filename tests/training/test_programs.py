"""Programs that talk to the model, with an endpoint that answers without a model."""

import asyncio
import json
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psutil
import pytest

from raylm.config.rollout import RolloutSection
from raylm.errors import ConfigError
from raylm.training.rollouts.environments import load_environment
from raylm.training.rollouts.programs import Outcome, Programs
from tests.conftest import is_running
from tests.waiting import wait_until

pytestmark = pytest.mark.integration  # each test starts Python with transformers

SHOP = '''
import os, pathlib, re, time

HERE = pathlib.Path(__file__).parent

class Shop:
    """Its tool waits, and fails in the way that the row wants."""

    def reset(self, prompt, fault=""):
        self.fault, self.calls = fault, 0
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
        (HERE / f"{os.getpid()}.here").touch()
        while len(list(HERE.glob("*.here"))) < 4:  # conversations at the same time
            time.sleep(0.05)
        return f"{limit} times {query}"

    def get_reward(self):
        return self.calls
'''


class Model(BaseHTTPRequestHandler):
    """Calls the tool three times, then repeats its last result."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        messages = asked["messages"]
        results = [message for message in messages if message["role"] == "tool"]
        if any("full" in message["content"] for message in results):
            problem = b'{"error": {"message": "This prompt is longer than the maximum model length of 8."}}'
            self.send_response(400)
            self.send_header("Content-Length", str(len(problem)))
            self.end_headers()
            self.wfile.write(problem)
            return
        answer: dict[str, Any] = {"role": "assistant", "content": results[-1]["content"] if results else "hello"}
        if "tools" in asked and len(results) < 3:
            call = {"name": asked["tools"][0]["function"]["name"], "arguments": '{"query": "tea"}'}
            answer = {"role": "assistant", "tool_calls": [{"id": "1", "type": "function", "function": call}]}
        body = json.dumps(
            {"id": "1", "object": "", "created": 0, "model": "", "choices": [{"index": 0, "message": answer}]}
        )
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_: Any) -> None:
        """Logs nothing."""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield f"http://127.0.0.1:{server.server_port}/v1"
    server.shutdown()


def run(address: str, rows: list[dict[str, Any]], **settings: Any) -> list[Outcome]:
    """Runs a program for each row at the same time."""

    async def run_all() -> list[Outcome]:
        programs = Programs(RolloutSection(**settings))
        texts = [json.dumps({"prompt": "who are you?", "columns": row}) for row in rows]
        return list(await asyncio.gather(*(programs.run(text, address) for text in texts)))

    return asyncio.run(run_all())


def test_a_bad_tool_costs_only_its_own_conversation(address: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    faults = ["raise", "sleep", "regex", "exit", "long", *[""] * 27]
    rows = [{"fault": fault} for fault in faults]
    outcomes = run(address, rows, environment=f"{tmp_path}/shop.py:Shop", tool_timeout_s=4)
    assert outcomes[4] == Outcome(1.0, "the conversation ended because it has reached data.max_seq_len")
    assert outcomes[5:] == [Outcome(3.0)] * 27
    raised, slept, searched, ended = outcomes[:4]
    assert (raised.reward, raised.problem.split("; ")[0].partition(" (")[0]) == (
        3,
        "search raised ConnectionError: the shop is closed",
    )
    assert f"{tmp_path}/shop.py, line" in raised.problem
    assert slept.reward == searched.reward == 3
    assert "search raised TimeoutError: no result after 4 s" in slept.problem
    assert "search raised TimeoutError: no result after 4 s" in searched.problem
    assert ended == Outcome(None, "ended its process with exit code 3", has_failed=True)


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
    return "good"
"""


def test_an_agent_gets_its_row_and_the_address_of_the_model(address: str, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(AGENTS)
    rows = [{"bonus": 1}, {"bonus": 2}]
    assert run(address, rows, agent=f"{tmp_path}/agents.py:solve") == [Outcome(6.0), Outcome(7.0)]
    (wrong,) = run(address, rows[:1], agent=f"{tmp_path}/agents.py:praise")
    assert wrong == Outcome(None, "returned 'good' instead of a number", has_failed=True)
    (failed,) = run(address, rows[:1], agent=f"{tmp_path}/agents.py:fail")
    assert failed.has_failed
    assert failed.problem.startswith("raised KeyError: 'no such product'")
    assert f"{tmp_path}/agents.py, line 15" in failed.problem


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
    assert run(address, [{"bonus": 1}], agent=command) == [Outcome(None)]
    assert file.read_text() == f'{{"prompt": "who are you?", "bonus": 1}}{address}\n'


def test_functions_can_be_tools(tmp_path: Path) -> None:
    text = 'def add(first: int, second: int) -> int:\n    """Adds.\n\n    Args:\n        first: A number.\n'
    (tmp_path / "tools.py").write_text(f'{text}        second: Another.\n    """\n\ndef bad(x):\n    "Does it."\n')
    create, (tool,) = load_environment([f"{tmp_path}/tools.py:add"])
    assert create().add(1, 2) is None
    assert tool["function"]["parameters"]["required"] == ["first", "second"]
    with pytest.raises(ConfigError, match="needs a type"):
        load_environment([f"{tmp_path}/tools.py:bad"])


def test_an_environment_can_be_on_a_server(address: str) -> None:
    """The messages are those of an OpenEnv server."""
    from websockets.sync.server import serve

    seen = []

    def answer(session: Any) -> None:
        for text in session:
            seen.append(json.loads(text))
            is_done = len(seen) == 3
            data = {"observation": f"observation {len(seen)}", "reward": 0.5 if seen[1:] else None, "done": is_done}
            session.send(json.dumps({"type": "observation", "data": data}))

    with serve(answer, "127.0.0.1", 0) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        host = f"ws://127.0.0.1:{server.socket.getsockname()[1]}"
        assert run(address, [{"seed": 3}], environment=host) == [Outcome(1.0)]
        server.shutdown()
    assert [(one["type"], one["data"]) for one in seen] == [
        ("reset", {"prompt": "who are you?", "seed": 3}),
        ("step", {"text": "hello"}),
        ("step", {"text": "hello"}),
    ]
