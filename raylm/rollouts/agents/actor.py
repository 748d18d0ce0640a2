"""The Ray actor that runs an agent or environment, one conversation at a time.

Each conversation imports the user's modules again, with its own URL and seeds. Installed packages stay loaded, because
they can take seconds to import, and many can't be imported twice.
"""

import asyncio
import ctypes
import gc
import json
import os
import random
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.machinery import ExtensionFileLoader

import numpy as np
import openai.resources.chat  # slow, so it's loaded before a conversation's time starts
import psutil

from raylm.config.rollout import RolloutConfig
from raylm.errors import ConfigError
from raylm.rollouts.agents.context import STOP_SIGNAL, AgentContext
from raylm.rollouts.agents.environments import Environment, load_environment
from raylm.rollouts.agents.protocol import (
    SEED_BITS,
    URL_IS_CLOSED,
    AgentInfo,
    AgentOutcome,
    Assignment,
    Seeds,
    ToolSchemas,
    UsedActorError,
)
from raylm.storage.urls import bypass_proxy
from raylm.user_code.code_files import is_user_file
from raylm.user_code.imports import forget_imported_files, load_function

_URL_VARIABLES = ("OPENAI_BASE_URL", "OPENAI_API_BASE")
"""Environment variables with the URL of the model. LangChain and LiteLLM also read the second one."""
_OPENAI_URL = "https://api.openai.com/v1"
_CLOSED_URL = "http://127.0.0.1:1/v1"
_PR_SET_CHILD_SUBREAPER = 36


def inspect_agent(config: RolloutConfig) -> AgentInfo:
    """Imports the agent or environment in this process, without a model. Raises ConfigError if it can't be loaded."""
    with _set_variables(config, _CLOSED_URL, Seeds(0, 0)), _import_temporarily(config):
        if not config.agent:
            environment = load_environment(config)
            ignores_columns = not hasattr(environment.source, "reset")
            return AgentInfo(environment.build_schemas(), environment.lacks_reward, ignores_columns)
        try:
            load_function(config.agent, "rollout.agent")
        except ConfigError as error:
            if not _was_refused(error):  # an import may call the model, for example to ask for its name
                raise
        return AgentInfo()


class AgentActor:
    """Runs conversations in its process's main thread, where signals can interrupt them."""

    def __init__(self, config: RolloutConfig) -> None:
        self._config = config
        self._schemas: ToolSchemas = ()
        self._is_used = False
        self._is_loading = False
        asyncio.set_event_loop_policy(None)  # Ray installs uvloop, which packages such as nest_asyncio reject
        self._loop = asyncio.new_event_loop()  # for all conversations, because packages keep connections in it
        signal.signal(STOP_SIGNAL, signal.SIG_IGN)  # it can arrive during cleanup
        _kill_process_group_at_exit()
        if sys.platform == "linux":  # daemons remain our descendants, so the runner finds them
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))

    def start(self, schemas: ToolSchemas | None) -> tuple[int, ToolSchemas]:
        """Returns the process ID and the tools' schemas. Passing in another actor's schemas saves importing PyTorch."""
        if self._config.environment:
            self._is_used = schemas is None
            self._schemas = inspect_agent(self._config).tools if schemas is None else schemas
        gc.collect()
        gc.freeze()  # speeds up the collection after each conversation
        return os.getpid(), self._schemas

    def run(self, assignment: Assignment) -> tuple[AgentOutcome, bool]:
        """Runs a conversation. Returns its outcome, and whether this actor can run another.

        Raises:
            UsedActorError: The conversation needs a new actor.
        """
        config = self._config
        context = AgentContext(self._loop, config.tool_timeout_s)
        gc.collect()  # frees the previous conversation's globals
        with _set_variables(config, assignment.base_url, assignment.seeds), _import_temporarily(config):
            outcome = context.run(partial(self._converse, assignment, context))
        if self._is_used and (self._is_loading or URL_IS_CLOSED in outcome.problem):
            raise UsedActorError(outcome.problem)
        self._is_used = True
        return outcome, not (self._loop.is_closed() or _has_user_threads() or psutil.Process().children())

    def _converse(self, assignment: Assignment, context: AgentContext) -> float | None:
        # Loading has its own seed, because an actor's first conversation also imports packages, which may draw numbers.
        seed = assignment.seeds.conversation
        _seed_global_generators(seed + 2**SEED_BITS)
        config = self._config
        if config.agent:
            openai.base_url = f"{assignment.base_url}/"  # the client behind `openai.chat` reads the variable only once
        self._is_loading = True
        agent = load_function(config.agent, "rollout.agent") if config.agent else load_environment(config)
        self._is_loading = False
        _seed_global_generators(seed)
        if isinstance(agent, Environment):
            return agent.run_episode(config, self._schemas, assignment, context)
        row = json.loads(assignment.row)
        reward: float | None = context.wait(agent({"prompt": row["prompt"], **row["columns"]}))
        return reward


def _kill_process_group_at_exit() -> None:
    """Leaves a shell that waits for this process to end. Ray 2.61 spares grandchildren when Ray itself is stopping."""
    reader, _ = os.pipe()  # the other end closes when this process exits
    script = f"exec 3<&0; (read line <&3; kill -KILL -{os.getpid()}) &"
    subprocess.run(["/bin/sh", "-c", script], stdin=reader, check=True)
    os.close(reader)


@contextmanager
def _set_variables(config: RolloutConfig, base_url: str, seeds: Seeds) -> Iterator[None]:
    """Sets a conversation's environment variables, and afterward also undoes the user's changes."""
    previous = dict(os.environ)
    os.environ["RAYLM_SEED"] = str(seeds.conversation)
    os.environ["RAYLM_GROUP_SEED"] = str(seeds.group)
    if config.agent:
        user_urls = [os.environ[name] for name in _URL_VARIABLES if os.environ.get(name)]
        os.environ["RAYLM_USER_OPENAI_BASE_URL"] = user_urls[0] if user_urls else _OPENAI_URL
        os.environ["RAYLM_USER_OPENAI_API_KEY"] = os.environ.get("OPENAI_API_KEY") or "none"
        os.environ["OPENAI_API_KEY"] = "none"
        os.environ.update(dict.fromkeys(_URL_VARIABLES, base_url))
        bypass_proxy()
    try:
        yield
    finally:
        for name in os.environ.keys() - previous.keys():
            del os.environ[name]
        os.environ.update(previous)


@contextmanager
def _import_temporarily(config: RolloutConfig) -> Iterator[None]:
    """Unloads the modules that the block imports, if they're the user's or the config names them."""
    named = {path.rpartition(":")[0] for path in config.code_paths}
    loaded = set(sys.modules)
    folder = os.getcwd()
    arguments = sys.argv
    sys.argv = arguments[:1]  # for a script that parses its arguments on import
    try:
        yield
    finally:
        os.chdir(folder)
        sys.argv = arguments
        sys.path[:] = dict.fromkeys(sys.path)  # each import of a file adds its folder
        forget_imported_files()
        for name in [name for name in set(sys.modules) - loaded if name in named or _is_user_module(name)]:
            del sys.modules[name]


def _is_user_module(name: str) -> bool:
    spec = getattr(sys.modules[name], "__spec__", None)
    if spec is None or isinstance(spec.loader, ExtensionFileLoader):  # compiled code can't be unloaded
        return False
    paths = [spec.origin] if spec.has_location else spec.submodule_search_locations or []
    return any(map(is_user_file, paths))


def _has_user_threads() -> bool:
    """Returns whether a thread may still run the user's code, which could call the next conversation's URL."""
    for innermost in sys._current_frames().values():
        files = {frame.f_code.co_filename for frame, _ in traceback.walk_stack(innermost)}
        is_pending = files == {threading.__file__}  # it has only just started, or it's a timer
        if is_pending or any(map(is_user_file, files)):
            return True
    return False


def _seed_global_generators(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)
    if torch := sys.modules.get("torch"):  # importing it would double an actor's memory
        torch.manual_seed(seed)


def _was_refused(error: BaseException) -> bool:
    cause = error.__cause__ or error.__context__
    return isinstance(error, ConnectionRefusedError) or (cause is not None and _was_refused(cause))
