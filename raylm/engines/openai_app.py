"""Builds vLLM's OpenAI-compatible FastAPI app around an engine in this process.

vLLM's only public entry point is the command `vllm serve`, which owns the process and the port. Serve replicas and the
agent server need the app itself, so this module reproduces that command's steps.
"""

from argparse import Namespace
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from raylm.engines.shared_memory import detach_resource_tracker, unlink_cpu_segments
from raylm.engines.versions import NEWER_UNSAFE_ROUTES, import_cli_args
from raylm.errors import ServingError

if TYPE_CHECKING:
    from fastapi import FastAPI, Request
    from vllm.entrypoints.serve.engine.protocol import ModelList

    from raylm.engines.vllm_types import AsyncLLM, LoRARequest, OpenAIServingModels

_UNSAFE_ROUTES = ("/scale_elastic_ep", "/is_scaling_elastic_ep", "/invocations", *NEWER_UNSAFE_ROUTES)


class HttpServer(Protocol):
    """The part of uvicorn's Server that vLLM uses. It sets `should_exit` when a request finds the engine dead."""

    should_exit: bool


def make_default_server_args() -> Namespace:
    """Returns the default arguments of `vllm serve`."""
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    return import_cli_args().make_arg_parser(FlexibleArgumentParser()).parse_args([])


def parse_server_args(argv: Sequence[str]) -> Namespace:
    """Parses and validates arguments of `vllm serve`. Raises ServingError where vLLM's parser would exit."""
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    def refuse(message: str) -> NoReturn:
        raise ServingError("engine", message, "Use vLLM's argument names in `engine`.")

    cli_args = import_cli_args()
    parser = cli_args.make_arg_parser(FlexibleArgumentParser())
    parser.error = refuse
    server_args = parser.parse_args(argv)
    try:
        cli_args.validate_parsed_serve_args(server_args)
    except (TypeError, ValueError, KeyError) as error:
        refuse(str(error))
    return server_args


@asynccontextmanager
async def open_engine(server_args: Namespace) -> "AsyncIterator[AsyncLLM]":
    """Starts an engine the way `vllm serve` does, and shuts it down after the block."""
    from vllm.entrypoints.launchers.api_server.entry import build_async_engine_client

    detach_resource_tracker()
    async with build_async_engine_client(server_args) as engine:
        unlink_cpu_segments()
        yield engine


async def build_openai_app(engine: "AsyncLLM", server_args: Namespace) -> "FastAPI":
    """Returns the `vllm serve` app, with routes for every task the engine supports."""
    from vllm.entrypoints.launchers.api_server.app_state import init_app_state
    from vllm.entrypoints.launchers.app import build_app

    tasks = await engine.get_supported_tasks()
    app = build_app(server_args, tasks, engine.model_config)
    await init_app_state(engine, app.state, server_args, tasks)
    return app


def remove_unsafe_routes(app: "FastAPI") -> None:
    """Removes the routes that change the engine's processes, which Ray Serve manages, and SageMaker's alias for the
    other routes, which parses its body itself and so would skip the request limits. versions.py lists more."""
    routes = app.router.routes
    routes[:] = [route for route in routes if getattr(route, "path", "") not in _UNSAFE_ROUTES]


def set_http_server(app: "FastAPI", server: HttpServer) -> None:
    """Sets the object that vLLM's error handlers stop when the engine is dead. `vllm serve` sets uvicorn's server."""
    app.state.server = server


def add_json_body_hook(app: "FastAPI", hook: Callable[["Request", dict[str, Any]], Awaitable[None]]) -> None:
    """Calls a function with each request whose body is a JSON object, before the route validates and tokenizes it.

    The function can change the body in place, or raise `make_validation_error`. vLLM has no hook for this, but all of
    its routes that accept JSON depend on `validate_json_request`. A middleware would have to parse the body again.
    """
    from fastapi import Request
    from vllm.entrypoints.serve.utils.api_utils import validate_json_request

    async def validate_and_call_hook(raw_request: Request) -> None:
        await validate_json_request(raw_request)
        try:
            body = await raw_request.json()
        except ValueError:
            return  # the route parses the body itself
        if isinstance(body, dict):  # every route refuses other values
            await hook(raw_request, body)

    app.dependency_overrides[validate_json_request] = validate_and_call_hook


def get_serving_models(app: "FastAPI") -> "OpenAIServingModels":
    """Returns vLLM's model table, which is only available from the app state."""
    return app.state.openai_serving_models


def set_model_root(models: "OpenAIServingModels", root: str) -> None:
    """Sets what /v1/models reports as the model's source, from which clients load its tokenizer."""
    for path in models.base_model_paths:
        path.model_path = root


class ServedModels:
    """The table where vLLM's routes look up a request's `model`.

    vLLM lists only the adapters that are loaded, under the names that the engine has for them. This class replaces two
    methods, so that responses and /v1/models name adapters BASE:NAME, even before they are loaded.

    Args:
        models: The result of `get_serving_models`.
        list_adapters: Returns the names of all adapters.
    """

    def __init__(self, models: "OpenAIServingModels", list_adapters: Callable[[], Awaitable[list[str]]]) -> None:
        self._models = models
        self._list_adapters = list_adapters
        self.base_names: list[str] = [path.name for path in models.base_model_paths]
        """The name of the base model, and its aliases."""
        models.model_name = self._get_model_name
        models.show_available_models = self._list_models

    def is_base_model(self, model: str) -> bool:
        """Returns whether a request with this `model` uses no adapter."""
        return self._models.is_base_model(model)

    def set_adapter(self, model: str, lora_request: "LoRARequest") -> None:
        """Makes requests with this `model` use a loaded adapter."""
        self._models.lora_requests[model] = lora_request

    def remove_adapter(self, model: str) -> None:
        """Makes vLLM refuse requests with this `model`."""
        self._models.lora_requests.pop(model, None)

    def remove_version(self, lora_request: "LoRARequest") -> None:
        """Removes every `model` that uses this version of an adapter."""
        for model, adapter in list(self._models.lora_requests.items()):
            if adapter is lora_request:
                self.remove_adapter(model)

    def _get_model_name(self, lora_request: "LoRARequest | None" = None) -> str:
        """Returns the model name for a response. In the engine, an adapter has the name NAME@VERSION."""
        base_name = self.base_names[0]
        if lora_request is None:
            return base_name
        adapter_name = lora_request.lora_name.rpartition("@")[0]
        return f"{base_name}:{adapter_name}"

    async def _list_models(self) -> "ModelList":
        """Lists the base model's names, and BASE:NAME for each adapter."""
        from vllm.entrypoints.serve.engine.protocol import ModelCard, ModelPermission

        base_name = self.base_names[0]
        models = await self._models.registry.show_available_models()
        for name in await self._list_adapters():
            card = ModelCard(id=f"{base_name}:{name}", root=name, parent=base_name, permission=[ModelPermission()])
            card.max_model_len = self._models.model_config.max_model_len
            models.data.append(card)
        return models
