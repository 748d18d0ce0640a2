"""The gateway: a client-facing deployment that routes each request to one of several models or replicas.

It reads the body once, finds `model`, and forwards the request through a Serve handle (forward.py). The response is the
engine's own. This costs a hop through a second process, so a single model has no gateway.
"""

import asyncio
import json
import logging
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import parse_qs

from pydantic import JsonValue
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from raylm.cluster.ray_internals import stream_over_grpc
from raylm.errors import join_names
from raylm.serving.gateway.forward import ForwardedRequest, forward_response, make_forwarded_request
from raylm.serving.ingress import add_admission
from raylm.serving.middleware.admission import AdmissionSettings
from raylm.serving.middleware.api_keys import KEY_VARIABLE, make_single_key
from raylm.serving.middleware.asgi import (
    App,
    Message,
    Receive,
    Scope,
    Send,
    get_route,
    make_error_body,
    run_while_connected,
    send_json,
)
from raylm.utils.ttl_cache import TtlCache

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle

logger = logging.getLogger(__name__)

_POLL_S = 0.5
_LIST_TIMEOUT_S = 10.0
_HEALTH_TTL_S = 1.0
_FORM_MODEL = re.compile(rb'name="model"\r\n\r\n(.*?)\r\n')


@dataclass(frozen=True, slots=True)
class EngineRoute:
    """Routing settings of one model."""

    deployment: str
    names: tuple[str, ...]
    """Names that clients send as `model`, with `name` first."""
    scales_to_zero: bool = False
    """Whether the model can scale down to zero replicas."""


class RoutedEngine(NamedTuple):
    """A model's routing settings and the handle to its deployment."""

    route: EngineRoute
    handle: "DeploymentHandle"


class Gateway:
    """Holds the engine handles for the lifetime of a Serve replica.

    Args:
        routes: Each model's deployment and names.
        engines: The deployments' handles, by deployment name.
        admission: API keys and limits. The limits apply to all engines together, because a server that counts requests
            has only one gateway.
    """

    async def __init__(  # type: ignore[misc]  # Serve awaits it
        self,
        routes: list[EngineRoute],
        engines: Mapping[str, "DeploymentHandle"],
        admission: AdmissionSettings,
        raylm_plan: str = "",
    ) -> None:
        """Waits until every engine is ready. Meanwhile, any previous gateway keeps serving."""
        self._stored_plan = raylm_plan
        node_key = os.environ.get(KEY_VARIABLE)
        if node_key:
            admission = admission.with_fallback_key(make_single_key(node_key))
        self._admission = admission
        self._app = GatewayApp([RoutedEngine(route, engines[route.deployment]) for route in routes]).build_starlette()
        while not await are_engines_up(routes):
            await asyncio.sleep(_POLL_S)

    async def read_plan(self) -> str:
        """Returns the plan that this replica was started with (serving/running_plan.py)."""
        return self._stored_plan

    async def __serve_build_asgi_app__(self) -> App:
        """Returns the gateway's app behind admission control."""
        return await add_admission(self._app, self._admission)


async def are_engines_up(routes: Sequence[EngineRoute]) -> bool:
    """Returns whether every model has a running replica or can scale to zero. Queries Serve only once."""
    from ray import serve

    status = await asyncio.to_thread(serve.status)
    deployments = status.applications[serve.get_replica_context().app_name].deployments
    for route in routes:
        deployment = deployments.get(route.deployment)
        if deployment is None:
            return False
        if not route.scales_to_zero and not deployment.replica_states.get("RUNNING"):
            return False
    return True


class GatewayApp:
    """Forwards requests to the engines, and responds to requests that concern all of them."""

    def __init__(self, engines: list[RoutedEngine]) -> None:
        self._engines = engines
        self._by_name = {name: engine for engine in engines for name in engine.route.names}
        self._are_up = TtlCache(self._check_engines, _HEALTH_TTL_S)

    def build_starlette(self) -> Starlette:
        """Returns the app with its routes."""
        routes = [
            Route("/health", self._get_health),
            Route("/v1/models", self._list_models),
            Route("/{path:path}", self),
        ]
        return Starlette(routes=routes)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forwards a request to its model's engine."""
        body = await Request(scope, receive).body()
        name = _read_model_from_json(body) or _read_model_from_form(body) or _read_model_from_query(scope)
        engine = self._find_engine(name)
        needs_name = scope["method"] == "POST" or get_route(scope) == "/metrics"
        if engine is None and not name and not needs_name:
            engine = self._engines[0]  # for routes such as /version, which are the same in all engines
        if engine is not None:
            await run_while_connected(_forward(engine, scope, body, send), receive)
            return
        names = join_names([name for engine in self._engines for name in engine.route.names])
        if name:
            message = f"The model `{name}` does not exist. Use one of {names}, or MODEL:ADAPTER."
            await send_json(send, 404, make_error_body(message, "NotFoundError", 404, "model"))
        else:
            message = f"model is missing. Use one of {names}."
            await send_json(send, 400, make_error_body(message, "BadRequestError", 400, "model"))

    def _find_engine(self, name: JsonValue) -> RoutedEngine | None:
        """Returns the engine for a name, or for MODEL:ADAPTER. A single engine gets all requests."""
        if len(self._engines) == 1:
            return self._engines[0]
        matches = [known_name for known_name in self._by_name if f"{name}:".startswith(f"{known_name}:")]
        return self._by_name[max(matches, key=len)] if matches else None  # names can contain colons

    async def _check_engines(self) -> bool:
        return await are_engines_up([engine.route for engine in self._engines])

    async def _get_health(self, _: Request) -> Response:
        """Responds with 200 if every model has a running replica or can scale to zero, and 503 otherwise."""
        return Response(status_code=200 if await self._are_up() else 503)

    async def _list_models(self, request: Request) -> Response:
        """Lists the models of all engines."""
        cards_by_engine = await asyncio.gather(
            *(_fetch_model_cards(engine, make_forwarded_request(request.scope, b"")) for engine in self._engines)
        )
        return JSONResponse({"object": "list", "data": [card for cards in cards_by_engine for card in cards]})


async def _fetch_model_cards(engine: RoutedEngine, request: ForwardedRequest) -> list[JsonValue]:
    """Returns an engine's /v1/models entries. If no replica answers, lists the model's names without starting one."""
    from ray.exceptions import RayError
    from ray.serve.exceptions import RayServeException

    route, handle = engine
    try:
        bodies = await handle.broadcast("fetch_body", request).results_async(timeout_s=_LIST_TIMEOUT_S)
        return list(json.loads(bodies[0])["data"])
    except (IndexError, KeyError, ValueError, TimeoutError, RayError, RayServeException):
        # `owned_by` tells `raylm evaluate` that it can send vLLM-specific parameters.
        return [{"id": name, "object": "model", "owned_by": "vllm"} for name in route.names]


async def _forward(engine: RoutedEngine, scope: Scope, body: bytes, send: Send) -> None:
    """Sends the engine's response. If the replica dies before the response begins, tries another one."""
    from ray.exceptions import RayActorError, RayError
    from ray.serve.exceptions import RayServeException

    route, handle = engine
    request = make_forwarded_request(scope, body)  # with the prefix, which redirects and OpenAPI's URLs need
    has_begun = False

    async def send_message(message: Message) -> None:
        nonlocal has_begun
        has_begun = has_begun or message["type"] == "http.response.start"
        await send(message)

    for is_last_attempt in (False, True):
        try:
            await forward_response(stream_over_grpc(handle), request, send_message)
            return
        except (RayError, RayServeException) as error:
            logger.warning("a request to %s failed: %s", route.deployment, type(error).__name__)
            if has_begun:
                raise  # closes the connection in the middle of the response
            if is_last_attempt or not isinstance(error, RayActorError):
                message = make_error_body("The engine has died.", "ServiceUnavailable", 503)
                await send_json(send, 503, message, [(b"retry-after", b"1")])
                return


def _read_model_from_json(body: bytes) -> JsonValue:
    """Returns `model` from a JSON object, or None for any other body. The engine refuses invalid JSON."""
    try:
        content = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return content.get("model") if isinstance(content, dict) else None


def _read_model_from_form(body: bytes) -> str | None:
    """Returns `model` from a multipart form, as sent to the audio routes."""
    match = _FORM_MODEL.search(body)
    return match[1].decode(errors="replace") if match else None


def _read_model_from_query(scope: Scope) -> str | None:
    """Returns `model` from a URL such as /metrics?model=NAME."""
    values = parse_qs(scope.get("query_string", b"").decode("latin-1")).get("model")
    return values[0] if values else None
