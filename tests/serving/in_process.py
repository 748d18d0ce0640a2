"""Runs the application that raylm builds from a config in the test process, to follow settings to their effect.

The plan, the replicas, the gateway, and vLLM's parser, routes and AsyncLLM are real. Only other processes are replaced:
the one with the model, and Serve's. servers.py starts those too, which takes most of a minute.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from starlette.testclient import TestClient

from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.application import build_application
from raylm.serving.gateway.forward import EngineReplica
from raylm.serving.middleware.access_log import open_access_log
from raylm.serving.plan import ServePlan, plan_server


def make_plan(settings: dict[str, Any], *, num_gpus: int = 0) -> ServePlan:
    """Returns the plan for one node with 16 CPUs."""
    return plan_server(load_config(ServeConfig, settings), [Node({"CPU": 16, "GPU": num_gpus})])


def list_deployments(application: Any) -> dict[str, Any]:
    """Returns an application's deployments by name, with their options and arguments."""
    ingress = application._bound_deployment
    engines = ingress.init_args[1].values() if ingress.name == "gateway" else []
    return {each.name: each for each in (ingress, *(engine._bound_deployment for engine in engines))}


class EngineProcess:
    """Records what vLLM would send to the process with the model, and answers with `max_tokens` equal tokens."""

    def __init__(self, config: Any) -> None:
        self.config = config
        self.environment = dict(os.environ)
        self.requests: list[Any] = []
        self.finish_reason = "LENGTH"
        self.engine_ranks_managed = [0]
        self.resources = SimpleNamespace(engine_dead=False)
        self._outputs: asyncio.Queue[Any] = asyncio.Queue()

    async def add_request_async(self, request: Any) -> None:
        from vllm.v1.engine import EngineCoreOutput, EngineCoreOutputs, FinishReason

        self.requests.append(request)
        tokens = [40] * request.sampling_params.max_tokens
        output = EngineCoreOutput(request.request_id, tokens, finish_reason=FinishReason[self.finish_reason])
        self._outputs.put_nowait(EngineCoreOutputs(outputs=[output]))

    async def get_output_async(self) -> Any:
        return await self._outputs.get()

    async def get_supported_tasks_async(self) -> tuple[str, ...]:
        return ("generate",)

    async def add_lora_async(self, _: Any) -> bool:
        return True

    async def abort_requests_async(self, _: list[str]) -> None:
        pass

    async def reset_mm_cache_async(self) -> None:
        pass

    def shutdown(self, **_: Any) -> None:
        self.resources.engine_dead = True


@contextmanager
def record_engines() -> Iterator[list[EngineProcess]]:
    """Gives each new AsyncLLM an EngineProcess. Afterward, restores the variables that starting an engine sets."""
    from vllm.v1.engine.core_client import EngineCoreClient

    engines: list[EngineProcess] = []

    def start(vllm_config: Any, **_: Any) -> EngineProcess:
        engines.append(EngineProcess(vllm_config))
        return engines[-1]

    with mock.patch.dict(os.environ), mock.patch.object(EngineCoreClient, "make_async_mp_client", start):
        yield engines


@dataclass
class LocalServer:
    client: TestClient
    engines: list[EngineProcess]
    access_log: Path
    deployments: dict[str, Any]
    """The replica of each deployment."""

    def post(self, route: str, key: str | None = None, **body: Any) -> Any:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        return self.client.post(route, json={"max_tokens": 2, **body}, headers=headers)

    def complete(self, key: str | None = None, **body: Any) -> Any:
        """Asks for 2 tokens after a prompt of 3."""
        return self.post("/v1/completions", key, **{"prompt": [5, 6, 7], **body})

    def read_last_log_line(self) -> dict[str, Any]:
        return json.loads(self.access_log.read_text().splitlines()[-1])


@contextmanager
def serve_in_process(plan: ServePlan, **node_variables: str) -> Iterator[LocalServer]:
    """Runs one replica of each of the plan's deployments, each on a node that has these environment variables."""
    from ray.serve import Application

    replicas: dict[str, Any] = {}
    apps = []
    left_running: list[EngineProcess] = []

    async def start(stack: AsyncExitStack) -> Any:
        def connect(argument: Any) -> Any:
            if isinstance(argument, dict):
                return {key: connect(value) for key, value in argument.items()}
            return _Handle(replicas[argument._bound_deployment.name]) if isinstance(argument, Application) else argument

        ingress, *others = list_deployments(build_application(plan)).values()
        for deployment in (*others, ingress):
            os.environ.update(node_variables | deployment.ray_actor_options["runtime_env"]["env_vars"])
            # Only Serve can await a destructor.
            replica: Any = object.__new__(type("Replica", (deployment.func_or_class,), {"__del__": lambda _: None}))
            await replica.__init__(*map(connect, deployment.init_args), **deployment.init_kwargs)
            replicas[deployment.name] = replica
            if deployment is not ingress:
                stack.push_async_callback(EngineReplica.__del__, replica)
        return await replicas[ingress.name].__serve_build_asgi_app__()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        async with AsyncExitStack() as stack:
            if scope["type"] == "lifespan":
                apps.append(await start(stack))
            await apps[0](scope, receive, send)
        if scope["type"] == "lifespan":  # later, closing the event loop would stop them anyway
            left_running.extend(engine for engine in engines if not engine.resources.engine_dead)

    with record_engines() as engines, pytest.MonkeyPatch.context() as patch, TemporaryDirectory() as folder:
        log = Path(folder, "access.log")
        patch.setattr("raylm.serving.ingress.open_replica_access_log", lambda: open_access_log(log))
        patch.setattr("raylm.serving.replica.kill_group_at_exit", lambda: None)  # the group is pytest's
        patch.setattr("raylm.serving.announcements.write_to_cluster", lambda *_: None)
        patch.setattr("raylm.serving.gateway.ingress.are_engines_up", mock.AsyncMock(return_value=True))
        try:
            with TestClient(app, base_url="http://127.0.0.1") as client:
                yield LocalServer(client, engines, log, replicas)
        finally:
            open_access_log(None)
    assert not left_running


class _Handle:
    """Calls an EngineReplica directly, where Serve's handle would call its process."""

    def __init__(self, replica: EngineReplica) -> None:
        self._replica = replica
        self.handle = self

    def options(self, **_: Any) -> "_Handle":
        return self

    def remote(self, request: Any) -> "_Call":
        return _Call(self._replica.handle(request))

    def broadcast(self, method: str, request: Any) -> "_Call":
        return _Call(getattr(self._replica, method)(request))


@dataclass
class _Call:
    result: Any

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for messages in await self.result:
            yield messages

    async def results_async(self, **_: Any) -> list[bytes]:
        return [await self.result]

    def cancel(self) -> None:
        pass
