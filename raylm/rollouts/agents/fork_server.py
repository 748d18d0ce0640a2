"""Loads and runs agents and environments from a fork server. See runner.py for the contract.

The server preloads only a few common packages. Each conversation imports the agent and its other packages itself,
because any of them may read OPENAI_BASE_URL on import.
"""

import gc
import importlib
import json
import os
import pickle
import random
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.runner import AgentInfo, AgentOutcome, Assignment, Seeds
from raylm.rollouts.agents.supervisor import AgentContext, AgentFailure, supervise
from raylm.rollouts.scores import Status, read_score
from raylm.storage.urls import bypass_proxy
from raylm.user_code.imports import load_function

if TYPE_CHECKING:
    from raylm.rollouts.agents.environments import Environment

_URL_VARIABLES = ("OPENAI_BASE_URL", "OPENAI_API_BASE")
"""Environment variables with the URL of the model. LangChain and LiteLLM also read the second one."""
_OPENAI_URL = "https://api.openai.com/v1"
_PACKAGES_IMPORT_S = 120.0
"""Time that a trial import has in addition to `rollout.timeout_s`, because nothing is preloaded for it."""
_LAZY_MODULES = ("numpy.random", "torch", "openai.resources.chat", "openai.types.chat", "ray.cloudpickle")
"""Modules that most conversations would otherwise import themselves."""


def main(function: Callable[[RolloutConfig, socket.socket], None]) -> NoReturn:
    """Calls a function with the arguments that runner.py has passed to this process."""
    config: RolloutConfig = pickle.load(sys.stdin.buffer)  # noqa: S301  (from the parent process)
    connection = socket.socket(fileno=int(sys.argv.pop()))  # an agent that parses its arguments finds none
    connection.set_inheritable(False)
    _run_and_exit(partial(function, config, connection))


def send_agent_info(config: RolloutConfig, caller: socket.socket) -> None:
    """Sends the result of a trial import: an AgentInfo or a ConfigError."""
    limits = config.model_copy(update={"timeout_s": config.timeout_s + _PACKAGES_IMPORT_S})
    result = supervise(lambda _: _try_import(config), limits, caller)
    setting = "rollout.agent" if config.agent else "rollout.environment"
    caller.sendall(pickle.dumps(result.value or ConfigError(setting, f"cannot be loaded: it {result.failure}.")))


def serve_forks(config: RolloutConfig, connection: socket.socket) -> None:
    """Forks a supervisor for each socket that arrives. Returns when the other side closes the connection."""
    if not config.is_command:
        _preload(config)
    gc.freeze()  # collections in the forks skip these objects, and do not copy their memory
    sys.stdout.flush()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # supervisors leave no zombies
    while True:
        _, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
        if not descriptors:
            return
        with socket.socket(fileno=descriptors[0]) as caller:
            if os.fork() == 0:
                connection.close()
                _run_and_exit(partial(_supervise_conversation, config, caller))


def _run_and_exit(function: Callable[[], None]) -> NoReturn:
    try:
        with suppress(ConnectionError):  # the caller has gone
            function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _supervise_conversation(config: RolloutConfig, caller: socket.socket) -> None:
    os.setsid()  # Ray can kill the process group of an engine, and the agent must still be stopped
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with caller.makefile("rb") as stream:
        assignment: Assignment = pickle.load(stream)  # noqa: S301  (from the engine)

    def converse(context: AgentContext) -> float | None:
        _set_variables(config, assignment.base_url, assignment.seeds)
        if config.is_command:
            _run_command(config, assignment)
            return None
        reward = _run_python(config, assignment, context)
        score = read_score(reward)
        if score.status == Status.FAILED:
            raise AgentFailure(score.problem)
        return None if reward is None else float(reward)

    result = supervise(converse, config, caller)
    problem = "; ".join(filter(None, [result.failure, *result.problems]))
    outcome = AgentOutcome(result.value, problem, has_failed=bool(result.failure), is_truncated=result.is_truncated)
    caller.sendall(pickle.dumps(outcome))


def _set_variables(config: RolloutConfig, base_url: str, seeds: Seeds) -> None:
    os.environ["RAYLM_SEED"] = str(seeds.conversation)
    os.environ["RAYLM_GROUP_SEED"] = str(seeds.group)
    if config.agent:
        user_urls = [os.environ[name] for name in _URL_VARIABLES if os.environ.get(name)]
        os.environ["RAYLM_USER_OPENAI_BASE_URL"] = user_urls[0] if user_urls else _OPENAI_URL
        os.environ["RAYLM_USER_OPENAI_API_KEY"] = os.environ.get("OPENAI_API_KEY") or "none"
        os.environ["OPENAI_API_KEY"] = "none"
        _redirect_clients(base_url)


def _redirect_clients(base_url: str) -> None:
    """Makes OpenAI clients use a URL on this machine, without a proxy."""
    os.environ.update(dict.fromkeys(_URL_VARIABLES, base_url))
    bypass_proxy()


def _build_agent_row(assignment: Assignment) -> dict[str, Any]:
    row = json.loads(assignment.row)
    return {"prompt": row["prompt"], **row["columns"]}


def _run_command(config: RolloutConfig, assignment: Assignment) -> None:
    # After an interruption, subprocess.run would kill the command. The supervisor first sends SIGTERM.
    process = subprocess.Popen(config.command, stdin=subprocess.PIPE, text=True)
    process.communicate(json.dumps(_build_agent_row(assignment)))
    if process.returncode:
        raise AgentFailure(f"exited with code {process.returncode}")


def _preload(config: RolloutConfig) -> None:
    """Imports the packages that most Python agents need."""
    for name in _LAZY_MODULES:
        importlib.import_module(name)
    if config.environment:
        importlib.import_module("raylm.rollouts.agents.environments")


def _run_python(config: RolloutConfig, assignment: Assignment, context: AgentContext) -> float | None:
    """Imports and runs an agent or environment. Returns the user's reward, which is not validated yet."""
    _seed_global_generators(assignment.seeds.conversation)
    try:
        agent = _load(config)
    except ConfigError as error:
        raise AgentFailure(error.problem.rstrip(".")) from None
    if callable(agent):
        return context.wait(agent(_build_agent_row(assignment)))
    return agent.run_episode(config, assignment, context)


def _seed_global_generators(seed: int) -> None:
    import numpy as np
    import torch

    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)


def _load(config: RolloutConfig) -> "Callable[..., float | None] | Environment":
    """Returns the function of an agent, or an Environment."""
    if config.agent:
        return load_function(config.agent, "rollout.agent")
    from raylm.rollouts.agents.environments import load_environment

    return load_environment(config)


class _ModelWasCalled(KeyboardInterrupt):
    """Ends a trial import."""


def _try_import(config: RolloutConfig) -> AgentInfo | ConfigError:
    """Imports the agent. An import that calls a model, for example for its name, ends there without an error."""
    listener = socket.create_server(("127.0.0.1", 0))
    base_url = f"http://127.0.0.1:{listener.getsockname()[1]}/v1"

    def end_import(number: int, frame: FrameType | None) -> None:
        raise _ModelWasCalled

    def wait_for_call() -> None:
        connection, _ = listener.accept()
        os.kill(os.getpid(), signal.SIGURG)
        connection.close()

    signal.signal(signal.SIGURG, end_import)
    threading.Thread(target=wait_for_call, daemon=True).start()
    _set_variables(config, base_url, Seeds(0, 0))
    _redirect_clients(base_url)
    info = AgentInfo()
    try:
        agent = _load(config)
        if not callable(agent):  # an environment
            ignores_columns = not hasattr(agent.source, "reset")
            info = AgentInfo(tuple(agent.schemas), agent.lacks_reward, ignores_columns=ignores_columns)
    except ConfigError as error:
        return error
    except _ModelWasCalled:
        pass
    finally:
        signal.signal(signal.SIGURG, signal.SIG_IGN)
    return info
