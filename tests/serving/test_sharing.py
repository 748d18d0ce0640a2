"""Several applications on one Serve. test_running_plan.py has the refusals, which need no engine."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

import raylm
from raylm.cli import main
from raylm.config.serving import load_serve_config
from raylm.errors import ConfigError, ServingError
from raylm.serving.client import connect_to_server
from raylm.serving.proxy import shut_down_if_empty
from raylm.serving.sharing import hides_routes
from tests.conftest import engine_processes
from tests.ports import free_port
from tests.serving.servers import PLAIN, exported_metrics
from tests.waiting import wait_until


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("app_name", "team-a.chat_2", "team a"),
        ("route_prefix", "/a", "a"),
        ("route_prefix", "/a/b", "/a/"),
        ("route_prefix", "/a.b", "/a/.."),
        ("route_prefix", "/a-b", "/a\n"),
        ("route_prefix", "/v1/a", "/a/v1"),
        ("engine", {"seed": 1}, {"root_path": "/b"}),
    ],
)
def test_names_and_prefixes_that_would_break_routing_are_refused(key: str, valid: Any, invalid: Any) -> None:
    load_serve_config({"model": "m", "route_prefix": "/a", key: valid})
    with pytest.raises(ConfigError, match=key):
        load_serve_config({"model": "m", "route_prefix": "/a", key: invalid})


@pytest.mark.parametrize(
    ("inner", "server", "expected"),
    [
        ("/v1/chat", "/", True),
        ("/a/health", "/a", True),
        ("/healthy", "/", False),
        ("/a/b/health", "/a", False),
        ("/ab/health", "/a", False),
        ("/", "/a", False),
    ],
)
def test_a_prefix_hides_only_the_routes_of_a_server_above_it(inner: str, server: str, expected: bool) -> None:
    assert hides_routes(inner, server) == expected


def complete(url: str, key: str, model: str) -> int:
    """Returns the status of a request."""
    body = {"model": model, "prompt": [5, 6], "max_tokens": 1}
    headers = {"authorization": f"Bearer {key}"}
    return httpx.post(f"{url}/v1/completions", json=body, headers=headers, timeout=60, **PLAIN).status_code


@contextmanager
def check_responds_throughout(url: str, key: str, model: str) -> Iterator[None]:
    """Sends a request every two seconds of the block. More would leave no CPU for an engine that starts."""
    has_ended = threading.Event()

    def send_requests() -> set[int]:
        statuses = {complete(url, key, model)}
        while not has_ended.wait(2):
            statuses.add(complete(url, key, model))
        return statuses

    with ThreadPoolExecutor(1) as executor:
        statuses = executor.submit(send_requests)
        try:
            yield
        finally:
            has_ended.set()
    assert statuses.result() == {200}


def check_routes(url: str, prefix: str, key: str, model: str) -> None:
    """Checks the open routes of an application below a prefix, and the URLs that it gives to clients."""
    assert httpx.get(f"{url}/health", **PLAIN).status_code == 200
    page = httpx.get(url, follow_redirects=True, **PLAIN)
    assert (page.url.path, "API key" in page.text) == (f"{prefix}/", True)
    for route in ("/v1/models", "/metrics", "/docs", f"{prefix}/health", "//health"):
        assert httpx.get(url + route, **PLAIN).status_code == 401, route
    with httpx.Client(headers={"authorization": f"Bearer {key}"}, timeout=60, **PLAIN) as client:
        assert "vllm:" in client.get(f"{url}/metrics").text
        assert f"'{prefix}/openapi.json'" in client.get(f"{url}/docs").text
    with connect_to_server(url, key, model)[0] as client:
        assert client.chat.completions.create(model=model, messages=[{"role": "user", "content": "a"}], max_tokens=2)


@pytest.mark.slow
def test_one_application_is_upgraded_and_deleted_while_another_serves(
    ray_cluster: Any,
    served_model_dir: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """HAProxy reaches the replica of `support` directly, and that of `tools` through a gateway."""
    from ray import serve

    port = free_port()

    def make_settings(team: str, **settings: Any) -> dict[str, Any]:
        (tmp_path / team).write_text(f"key-of-{team}")
        common = {"model": str(served_model_dir), "kv_cache_gib": 0.1, "engine": {"enforce_eager": True}, "port": port}
        return {**common, "app_name": team, "name": f"{team}-1", "api_key_file": str(tmp_path / team), **settings}

    def run_deploy(*words: str) -> Any:
        capsys.readouterr()
        assert main(["deploy", "--json", *words]) == 0
        return json.loads(capsys.readouterr().out)

    def list_counted_applications() -> set[str]:
        samples = [sample for sample in exported_metrics() if sample.name == "ray_raylm_tokens_total"]
        return {sample.labels["application"] for sample in samples}

    tools_settings = make_settings("tools", route_prefix="/teams/tools", gateway="always")
    try:
        with raylm.serve(make_settings("support", route_prefix="/teams", proxy="haproxy")) as support:
            assert support.url == f"http://127.0.0.1:{port}/teams"
            support_engine = engine_processes()
            with check_responds_throughout(support.url, "key-of-support", "support-1"):
                tools = raylm.deploy(tools_settings)
                assert tools.url == f"{support.url}/tools"
                check_routes(support.url, "/teams", "key-of-support", "support-1")
                check_routes(tools.url, "/teams/tools", "key-of-tools", "tools-1")
                assert complete(tools.url, "key-of-support", "tools-1") == 401
                assert complete(support.url, "key-of-tools", "support-1") == 401
                assert complete(support.url, "key-of-support", "tools-1") == 404
                with pytest.raises(ServingError, match="Check the route prefix"):
                    connect_to_server(f"http://127.0.0.1:{port}", "key-of-tools", None)

                (tmp_path / "tools").write_text("new-key")
                raylm.deploy(tools_settings)
                assert [complete(tools.url, key, "tools-1") for key in ("key-of-tools", "new-key")] == [401, 200]
                wait_until(lambda: {"support", "tools"} <= list_counted_applications(), "both count", interval_s=1)
                listed = run_deploy("--status")["applications"]
                assert [(each["app_name"], each["revision"], each["models"]) for each in listed] == [
                    ("support", 1, [["support-1"]]),
                    ("tools", 2, [["tools-1"]]),
                ]

                deleted = run_deploy("--delete", "app_name=tools")
                assert deleted == {"deleted": "tools", "url": tools.url, "models": [["tools-1"]]}
                wait_until(lambda: engine_processes() == support_engine, "only the first engine runs")
                assert complete(support.url, "key-of-support", "support-1") == 200
            other = serve.deployment(name="other", ray_actor_options={"num_cpus": 0})(lambda _: "still here")
            serve.run(other.bind(), name="other", route_prefix="/other")
        assert list(serve.status().applications) == ["other"]  # although the block has started Serve
        assert httpx.get(f"http://127.0.0.1:{port}/other", **PLAIN).text == "still here"
    finally:
        for name in serve.status().applications:
            serve.delete(name)
        shut_down_if_empty()
