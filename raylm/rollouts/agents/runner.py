"""Runs an engine's conversations in a pool of Ray actors (actor.py).

The actors share the engine's node, so its recording server only has to listen on localhost. They reserve no CPUs, which
the training workers may all hold. An actor and its process group end with the engine.

An actor takes seconds to start, so it's reused unless its conversation times out or leaves something running. As with
rewards, the pool grows only while calls are waiting.
"""

import asyncio
import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

import psutil

from raylm.cluster.node_calls import start_actor
from raylm.config.rollout import RolloutConfig
from raylm.errors import first_line
from raylm.rollouts.agents.context import STOP_SIGNAL
from raylm.rollouts.agents.protocol import AgentOutcome, Assignment, Seeds, ToolSchemas, UsedActorError
from raylm.utils.cores import count_cores, read_free_host_bytes, read_host_bytes

if TYPE_CHECKING:
    from ray.actor import ActorHandle

logger = logging.getLogger(__name__)

_PATIENCE_S = 1.0
"""How long a conversation waits for an idle actor before it starts another."""
_START_TIMEOUT_S = 300.0
_GRACE_S = 5.0
"""Time to react to `ray.kill`, or to STOP_SIGNAL on top of the time for cleanup."""
_MIN_FREE_MEMORY = 0.15
"""Fraction of RAM that a growing pool leaves free. At 0.05, Ray starts killing workers."""


@dataclass(frozen=True)
class _Actor:
    handle: "ActorHandle"
    process: psutil.Process


class AgentRunner:
    """Runs the run's agent or environment once per conversation. Tied to a single event loop."""

    def __init__(self, config: RolloutConfig) -> None:
        self._config = config
        self._slots = asyncio.Semaphore(config.max_conversations)
        self._idle = asyncio.Queue[_Actor]()
        self._num_actors = 0
        self._num_starting = 0
        self._num_started = 0
        self._has_warned = False
        self._reuses_actors = True
        self._schemas: ToolSchemas | None = None
        """None until the first actor has started."""

    async def run(self, row: str, base_url: str, seeds: Seeds) -> AgentOutcome:
        """Runs a conversation, and kills any processes that it leaves. Waiting for an actor doesn't count as its time.

        Args:
            row: The prompt and its columns as JSON (data/tokenization/prompt_reader.py).
            base_url: URL of an OpenAI-compatible server.
        """
        from ray.exceptions import RayError, RayTaskError

        async with self._slots:
            try:
                return await self._assign(Assignment(row, base_url, seeds))
            except TimeoutError:
                problem = f"did not start within {_START_TIMEOUT_S:g} s"
            except RayTaskError as error:
                problem = f"failed in its process: {first_line(error.cause)}"
            except (RayError, psutil.NoSuchProcess):
                problem = "crashed its process, possibly out of memory (OOM)"
        return AgentOutcome(None, problem, has_failed=True)

    async def _assign(self, assignment: Assignment) -> AgentOutcome:
        try:
            return await self._converse(await self._take_actor(), assignment)
        except UsedActorError as error:
            if self._reuses_actors:
                self._reuses_actors = False
                logger.warning("Starting a process per conversation, which is slower. In a used one: %s", *error.args)
            return await self._converse(await self._start_actor(), assignment)

    async def _take_actor(self) -> _Actor:
        while self._num_actors or self._num_starting:
            try:
                async with asyncio.timeout(_PATIENCE_S):
                    return await self._idle.get()
            except TimeoutError:
                if self._idle.empty() and self._can_grow():
                    break
        return await self._start_actor()

    def _can_grow(self) -> bool:
        if self._num_starting >= min(max(1, self._num_started), count_cores()):
            return False
        has_memory = read_free_host_bytes() > _MIN_FREE_MEMORY * read_host_bytes()
        if not (has_memory or self._has_warned):
            self._has_warned = True
            logger.warning("This node is low on RAM, which limits concurrent conversations to %d.", self._num_actors)
        return has_memory

    async def _start_actor(self) -> _Actor:
        import ray

        from raylm.rollouts.agents.actor import AgentActor

        node = ray.get_runtime_context().get_node_id()
        variables = {"PYTHONHASHSEED": "0"}  # sets have the same order in every actor
        if "CUDA_VISIBLE_DEVICES" in os.environ:  # tools share the engine's GPUs, rather than a trainer's
            variables["CUDA_VISIBLE_DEVICES"] = os.environ["CUDA_VISIBLE_DEVICES"]
        handle = start_actor(node, AgentActor, self._config, runtime_env={"env_vars": variables})
        self._num_starting += 1
        try:
            process_id, self._schemas = await asyncio.wait_for(handle.start.remote(self._schemas), _START_TIMEOUT_S)
            actor = _Actor(handle, psutil.Process(process_id))
        except BaseException:
            ray.kill(handle)
            raise
        finally:
            self._num_starting -= 1
        self._num_actors += 1
        self._num_started += 1
        return actor

    async def _converse(self, actor: _Actor, assignment: Assignment) -> AgentOutcome:
        timeout_s = self._config.timeout_s
        call = asyncio.ensure_future(actor.handle.run.remote(assignment))
        outcome: AgentOutcome
        is_reusable = False
        try:
            await asyncio.wait([call], timeout=timeout_s)
            if call.done():
                outcome, is_reusable = call.result()
                return outcome
            actor.process.send_signal(STOP_SIGNAL)
            problems = [f"did not finish within {timeout_s:g} s"]
            with suppress(TimeoutError, UsedActorError):
                outcome, _ = await asyncio.wait_for(call, min(timeout_s, self._config.tool_timeout_s) + _GRACE_S)
                problems.append(outcome.problem)  # names the line where it was stuck
            return AgentOutcome(None, "; ".join(filter(None, problems)), has_failed=True)
        finally:
            if is_reusable and self._reuses_actors:
                self._idle.put_nowait(actor)
            else:
                self._kill(actor)

    def _kill(self, actor: _Actor) -> None:
        import ray

        self._num_actors -= 1
        with suppress(psutil.NoSuchProcess):
            for child in actor.process.children(recursive=True):  # Ray would miss those in other process groups
                _kill_process(child)
        ray.kill(actor.handle)
        # Ray doesn't check that the process ends, and a thread can keep it alive (ray-project/ray#52322).
        # Killing it right away would be logged as a crash.
        asyncio.get_running_loop().call_later(_GRACE_S, _kill_process, actor.process)


def _kill_process(process: psutil.Process) -> None:
    with suppress(psutil.Error):
        process.kill()
