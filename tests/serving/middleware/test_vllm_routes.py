"""vLLM's own routes behind admission control, without an engine: vLLM has an app that only renders prompts.

tests/serving/middleware/test_admission_server.py asks a server with an engine.
"""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import httpx
import pytest

from raylm.config.serving import LimitsConfig, ServeArgs
from raylm.engines.versions import NEWER_UNSAFE_ROUTES, has_vllm_0_36
from raylm.serving.ingress import add_admission
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings, load_admission_settings
from raylm.serving.middleware.api_keys import ApiKey, hash_key
from raylm.serving.other_applications import SERVER_ROUTES
from tests.serving.middleware.vllm_support import MESSAGES, vllm_app

KEYS = (ApiKey("main", hash_key("s3cret")),)
WithClient = Callable[[httpx.AsyncClient], Coroutine[Any, Any, None]]


def ask_renderer(model: Path, test: WithClient, *, limits: LimitsConfig | None = None, **engine: Any) -> None:
    """Calls a function with a client of vLLM's rendering app behind admission control."""
    from vllm import AsyncEngineArgs
    from vllm.config import VllmConfig
    from vllm.entrypoints.launchers.render.app_state import init_render_app_state

    async def run() -> None:
        app, namespace = vllm_app(model, **engine)
        config = VllmConfig(model_config=AsyncEngineArgs.from_cli_args(namespace).create_model_config())
        await init_render_app_state(config, app.state, namespace)
        cors = load_admission_settings(ServeArgs(model=str(model), engine=engine)).cors
        settings = AdmissionSettings(KEYS, limits or LimitsConfig(), access_log=False, cors=cors)
        app.middleware_stack = await add_admission(app.middleware_stack or app.build_middleware_stack(), settings)
        headers = {"authorization": "Bearer s3cret"}
        transport = httpx.ASGITransport(app=app)
        async with httpx.AsyncClient(transport=transport, base_url="http://t", headers=headers) as client:
            await test(client)

    asyncio.run(run())


def test_no_client_changes_the_engines_processes(served_model_dir: Path) -> None:
    from vllm import EngineArgs

    from raylm.engines.openai_app import remove_unsafe_routes

    model_config = EngineArgs(model=str(served_model_dir)).create_model_config()
    model_config.enable_sleep_mode = True  # adds routes in vLLM 0.36
    app, _ = vllm_app(served_model_dir, tasks=("generate",), model_config=model_config)
    before = {route.path for route in app.routes}
    remove_unsafe_routes(app)
    assert before - {route.path for route in app.routes} == {
        "/scale_elastic_ep",
        "/is_scaling_elastic_ep",
        "/invocations",
        *(NEWER_UNSAFE_ROUTES if has_vllm_0_36() else ()),
    }
    assert {route.path.split("/")[1] for route in app.routes} - SERVER_ROUTES == set()  # no application may hide one


def test_every_route_of_vllm_but_health_needs_a_key(served_model_dir: Path) -> None:
    """Includes routes that are not in the OpenAPI schema."""
    app, _ = vllm_app(served_model_dir, tasks=("generate",))
    found = [(route.path, method) for route in app.routes for method in getattr(route, "methods", None) or ["GET"]]
    assert {"/metrics", "/docs", "/openapi.json", "/v1/models", "/tokenize", "/ping", "/load"} <= {p for p, _ in found}
    assert len(found) > 30
    stack = AdmissionMiddleware(
        app.middleware_stack or app.build_middleware_stack(), AdmissionSettings(KEYS, access_log=False)
    )

    async def test() -> None:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app=stack), base_url="http://t") as client:
            for path, method in [*found, ("/nothing", "GET"), ("/", "POST"), ("/health/", "GET")]:
                if path != "/health":
                    for headers in ({}, {"authorization": "Bearer wrong"}):
                        response = await client.request(method, path, headers=headers)
                        assert response.status_code == 401, (method, path)

    asyncio.run(test())


def test_health_asks_vllm(served_model_dir: Path) -> None:
    async def test(client: httpx.AsyncClient) -> None:
        del client.headers["authorization"]
        assert (await client.get("/health")).status_code == 200

    ask_renderer(served_model_dir, test)


@pytest.mark.parametrize("trusted", [False, True])
def test_templates_of_requests_are_refused_unless_trusted(served_model_dir: Path, trusted: bool) -> None:

    async def test(client: httpx.AsyncClient) -> None:
        body = {"model": "tiny", "messages": MESSAGES}
        for route in ("/tokenize", "/v1/chat/completions/render"):
            assert (await client.post(route, json=body)).status_code == 200
            for own in ({"chat_template": "{{ 1 }}"}, {"chat_template_kwargs": {"chat_template": "{{ 1 }}"}}):
                response = await client.post(route, json={**body, **own})
                if trusted:
                    assert "chat template is passed with request" not in response.text.lower()
                else:
                    assert (response.status_code, response.json()["error"]["code"]) == (400, 400)
                    assert "untrusted chat template" in response.json()["error"]["message"]

    ask_renderer(served_model_dir, test, **({"trust_request_chat_template": True} if trusted else {}))


@pytest.mark.parametrize("origins", [None, ["http://page.example"], "http://page.example"])
def test_cors_allows_only_the_listed_origins(served_model_dir: Path, origins: Any) -> None:
    async def test(client: httpx.AsyncClient) -> None:
        for origin in ("http://page.example", "http://other.example"):
            allowed = origin if origins and origin == "http://page.example" else None
            response = await client.get("/version", headers={"origin": origin})
            assert response.status_code == 200
            assert response.headers.get("access-control-allow-origin") == allowed
            asked = {"origin": origin, "access-control-request-method": "POST", "authorization": ""}
            response = await client.options("/tokenize", headers=asked)
            assert response.status_code == (200 if allowed else 400)
            assert response.headers.get("access-control-allow-origin") == allowed

    ask_renderer(served_model_dir, test, **({"allowed_origins": origins} if origins else {}))


def test_a_body_over_the_limit_is_413_on_vllms_routes(served_model_dir: Path) -> None:
    async def test(client: httpx.AsyncClient) -> None:
        async def chunks() -> Any:
            for _ in range(3):
                yield b" " * 2**19

        response = await client.post("/tokenize", content=chunks(), headers={"content-type": "application/json"})
        assert (response.status_code, response.json()["error"]["code"]) == (413, "request_too_large")
        response = await client.post("/tokenize", json={"model": "tiny", "prompt": "hello" * 300_000})
        assert (response.status_code, response.json()["error"]["code"]) == (413, "request_too_large")
        response = await client.post("/tokenize", json={"model": "tiny", "prompt": "hello"})
        assert response.status_code == 200

    ask_renderer(served_model_dir, test, limits=LimitsConfig(max_request_mib=1))
