"""Runs agents and tool environments during online training.

The contract with the user's code (docs/online-training.md, "What agents and environments can rely on"):

1. Process. Each conversation has its own process, which imports or unpickles the agent (fork_server.py).
2. Random numbers. Each conversation has its own seed, which depends only on `run.seed` and its position in the run. The
   conversations about one prompt also get a common seed. Only the global generators are seeded.
3. Variables. For `rollout.agent`, OPENAI_BASE_URL is the trained model. An environment keeps the user's variables.
4. Tools. The model can call only the tools whose schemas it gets (environments.py).
5. Event loop. All asynchronous calls of a conversation run in one event loop.
6. Time limits. The parent process enforces them, so an agent cannot disable them (supervisor.py).
7. End. `close` runs, even after an error or timeout. Then all child processes are terminated.

    engine: AgentRunner --socket--> fork server --fork--> supervisor --fork--> conversation --> its child processes

The fork server preloads PyTorch, NumPy and the OpenAI client. Importing the agent itself there would be faster, but all
conversations would share its clients and random generators.
"""

import asyncio
import json
import os
import pickle
import re
import secrets
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError

CONTEXT_IS_FULL = re.compile("maximum (context|model) length")
"""Part of vLLM's error for a prompt that is too long."""
SEED_BITS = 31
"""Seed size, small enough for all common random generators."""

_MAX_CONVERSATIONS = 512


class AgentOutcome(NamedTuple):
    """The outcome of an agent's conversation."""

    reward: float | None
    """None if the agent gives no reward."""
    problem: str = ""
    """Text for the log."""
    has_failed: bool = False
    """Whether the conversation must not be trained on."""
    is_truncated: bool = False
    """Whether an environment has cut the conversation short."""


@dataclass(frozen=True)
class Seeds:
    """A conversation's own seed, and the seed shared by all conversations for the same prompt."""

    conversation: int
    group: int


@dataclass(frozen=True)
class Assignment:
    """The input of a conversation. See `AgentRunner.run`."""

    row: str
    base_url: str
    seeds: Seeds


@dataclass(frozen=True)
class AgentInfo:
    """What a test import reveals about an agent."""

    tools: tuple[dict[str, Any], ...] = ()
    """The environment's tool schemas."""
    lacks_reward: bool = False
    """Whether it is an environment class without `get_reward`."""
    ignores_columns: bool = False
    """Whether it is an environment without `reset`, the only method that gets the columns of a row."""


def inspect_agent(config: RolloutConfig) -> AgentInfo:
    """Imports the agent or environment in a separate process, with a placeholder OPENAI_BASE_URL.

    Raises:
        ConfigError: The agent cannot be loaded, or its command does not exist.
    """
    setting = "rollout.agent" if config.agent else "rollout.environment"
    if config.is_command:
        if not shutil.which(config.command[0]):
            problem = f"{config.command[0]} is not an executable file or a command on the PATH."
            raise ConfigError(setting, problem, "Use file.py:name, or a command such as `python agent.py`.")
        return AgentInfo()
    process, connection = _start_python("send_agent_info", config)
    with process, connection, connection.makefile("rb") as stream:
        reply = stream.read()
    if not reply:
        raise ConfigError(setting, f"the process loading it exited with code {process.returncode}.")
    info: AgentInfo | ConfigError = pickle.loads(reply)  # noqa: S301  (from our own process)
    if isinstance(info, ConfigError):
        raise info
    return info


class AgentRunner:
    """Launches the run's agent once per conversation. Tied to a single event loop."""

    def __init__(self, config: RolloutConfig) -> None:
        self._config = config
        self._slots = asyncio.Semaphore(_MAX_CONVERSATIONS)
        self._lock = asyncio.Lock()
        self._server: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    async def run(self, row: str, base_url: str, seeds: Seeds | None = None) -> AgentOutcome:
        """Runs the agent for a dataset row, and returns when all its processes have ended. If the call is canceled,
        or if this process ends, the agent is stopped as after a timeout.

        Args:
            row: The prompt and its columns as JSON (data/tokenization/prompts.py).
            base_url: URL of an OpenAI-compatible server.
            seeds: None draws new ones.
        """
        seeds = seeds or Seeds(secrets.randbits(SEED_BITS), secrets.randbits(SEED_BITS))
        async with self._slots:
            try:
                reply = await self._exchange(pickle.dumps(Assignment(row, base_url, seeds)))
            except ConnectionError:
                reply = b""
        if not reply:
            return AgentOutcome(None, "could not run: its launcher process has exited", has_failed=True)
        outcome: AgentOutcome = pickle.loads(reply)  # noqa: S301  (from our own process)
        return outcome

    def close(self) -> None:
        """Stops the fork server, which otherwise exits with this process."""
        if self._server:
            process, connection = self._server
            connection.close()
            process.kill()
            process.wait()
            self._server = None

    async def _exchange(self, assignment: bytes) -> bytes:
        """Sends an assignment to a new supervisor. Returns its reply, which is empty if it was killed."""
        async with self._lock:  # in a thread, because sending blocks while the server imports packages
            connection = await asyncio.to_thread(self._connect)
        reader, writer = await asyncio.open_unix_connection(sock=connection)
        try:
            writer.write(assignment)
            return await reader.read()
        finally:
            writer.close()

    def _connect(self) -> socket.socket:
        """Returns a socket to a new supervisor. Starts the fork server, or replaces it if it was killed."""
        if self._server is None or self._server[0].poll() is not None:
            self.close()
            self._server = _start_python("serve_forks", self._config)
        parent_socket, child_socket = socket.socketpair()
        with child_socket:
            socket.send_fds(self._server[1], [b"."], [child_socket.fileno()])
        return parent_socket


def _start_python(function: str, config: RolloutConfig) -> "tuple[subprocess.Popen[bytes], socket.socket]":
    """Calls a function of fork_server.py in a new Python process. Returns the process and a socket to it."""
    code = (
        "import json, sys; sys.path[:] = json.loads(sys.argv.pop()); "
        f"from raylm.rollouts.agents.fork_server import main, {function}; main({function})"
    )
    parent_socket, child_socket = socket.socketpair()
    with child_socket:
        arguments = [str(child_socket.fileno()), json.dumps(list(map(str, sys.path)))]
        process = subprocess.Popen(
            [sys.executable, "-c", code, *arguments],
            stdin=subprocess.PIPE,
            pass_fds=[child_socket.fileno()],
            env={"PYTHONHASHSEED": "0", **os.environ},  # the order of a set is the same in each run
            start_new_session=True,  # it stops the agents cleanly when the socket closes, even after Ctrl-C
        )
    assert process.stdin is not None
    with suppress(BrokenPipeError), process.stdin:  # the caller notices that the process has ended
        process.stdin.write(pickle.dumps(config))  # JSON would lose an agent that is a Python object
    return process, parent_socket
