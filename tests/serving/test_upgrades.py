"""Upgrades with real engines, and two applications that share Ray Serve.

HAProxy reaches the `support` application's replica directly, and the `tools` application's through a gateway.
"""

import json
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
from safetensors.torch import save_file

import raylm
from raylm.cli import main
from raylm.errors import ServingError
from raylm.serving.deploy import Deployment, delete_deployment, list_deployments
from raylm.serving.locks import claim_application, read_owner
from raylm.serving.proxy import find_proxy
from raylm.serving.status import list_applications
from tests.serving.load import REQUEST, keep_busy
from tests.serving.servers import PLAIN, exported_metrics
from tests.support.ports import free_port
from tests.support.processes import command_line, engine_processes
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs_vllm]


@dataclass(frozen=True)
class App:
    """An application with its own API key. By default, its model has the application's name."""

    name: str
    port: int
    prefix: str
    key_file: Path

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}{self.prefix}"

    @property
    def key(self) -> str:
        return self.key_file.read_text()

    def deploy(self, model: Path, **settings: Any) -> Deployment:
        address = {"app_name": self.name, "port": self.port, "route_prefix": self.prefix, "proxy": "haproxy"}
        served = {"model": str(model), "name": self.name, "kv_cache_gib": 0.1, "api_key_file": str(self.key_file)}
        return raylm.deploy({**address, **served, **settings})

    def get(self, route: str) -> httpx.Response:
        return httpx.get(self.url + route, headers={"authorization": f"Bearer {self.key}"}, timeout=60, **PLAIN)

    def complete(self, *, key: str | None = None, **fields: Any) -> httpx.Response:
        headers = {"authorization": f"Bearer {key or self.key}"}
        body = {**REQUEST, "model": self.name, **fields}
        return httpx.post(f"{self.url}/v1/completions", json=body, headers=headers, timeout=300, **PLAIN)

    def generate_text(self, **fields: Any) -> str:
        response = self.complete(**fields)
        assert response.status_code == 200, response.text
        return str(response.json()["choices"][0]["text"])


def check_responds_throughout(app: App, *, pause_s: float) -> AbstractContextManager[object]:
    return keep_busy(app.url, app.name, app.key, pause_s=pause_s)


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Two models with different completions, and one with a file without weights."""
    folder = tmp_path_factory.mktemp("versions")
    built = {
        name: build_tiny_model(folder / name, hidden_size=128, initializer_range=spread)
        for name, spread in (("one", 0.1), ("two", 0.3), ("broken", 0.1))
    }
    save_file({}, built["broken"] / "model.safetensors")
    return built


@pytest.fixture(scope="module")
def support(ray_cluster: Any, models: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[App]:
    app = App("support", free_port(), "/teams", tmp_path_factory.mktemp("support") / "key")
    app.key_file.write_text("key-of-support")
    try:
        deployed = app.deploy(models["one"])
        assert (deployed.url, deployed.models, deployed.replicas) == (app.url, ["support"], {"engine": 1})
        yield app
    finally:
        for name in list_applications():
            delete_deployment(app_name=name)
    assert find_proxy() is None


@pytest.fixture(scope="module")
def tools(support: App, models: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> App:
    app = App("tools", support.port, "/teams/tools", tmp_path_factory.mktemp("tools") / "key")
    app.key_file.write_text("key-of-tools")
    with check_responds_throughout(support, pause_s=3):
        assert app.deploy(models["one"], gateway="always").url == app.url
    return app


def test_an_upgrade_under_load_loses_no_request(support: App, models: dict[str, Path]) -> None:
    before = support.generate_text()
    owner = claim_application("support")
    with check_responds_throughout(support, pause_s=0.1):
        support.deploy(models["two"])
        assert support.generate_text() != before
    assert read_owner("support") != owner  # so a `raylm serve` that started the application won't delete it on exit


def test_after_a_failed_upgrade_the_previous_version_keeps_serving(support: App, models: dict[str, Path]) -> None:
    before = support.generate_text()
    [deployed] = list_deployments(app_name="support")
    owner = claim_application("support")
    with (
        check_responds_throughout(support, pause_s=1),
        pytest.raises(ServingError, match=r"did not start: .*The previous version is still serving"),
    ):
        support.deploy(models["broken"])
    assert support.generate_text() == before
    [after] = list_deployments(app_name="support")
    assert (after.status, after.serving, after.previous) == ("RUNNING", deployed.serving, deployed.previous)
    assert read_owner("support") == owner


def test_an_upgrade_cannot_add_a_gateway(support: App, models: dict[str, Path]) -> None:
    with pytest.raises(ServingError, match="cannot change that in place"):
        support.deploy(models["two"], gateway="always")


def test_each_application_has_its_routes_below_its_prefix(support: App, tools: App) -> None:
    for app in (support, tools):
        assert httpx.get(f"{app.url}/health", timeout=60, **PLAIN).status_code == 200
        page = httpx.get(app.url, follow_redirects=True, timeout=60, **PLAIN)
        assert (page.url.path, "API key" in page.text) == (f"{app.prefix}/", True)
        for route in ("/v1/models", "/metrics", "/docs", f"{app.prefix}/health", "//health"):
            assert httpx.get(app.url + route, timeout=60, **PLAIN).status_code == 401, route
        assert "vllm:" in app.get("/metrics").text
        assert f"'{app.prefix}/openapi.json'" in app.get("/docs").text
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("VLLM_API_KEY", app.key)
            assert isinstance(raylm.chat(f"{app.url}#{app.name}", "a", max_tokens=2), str)
    with pytest.raises(ServingError, match="route prefix"):
        raylm.chat(f"http://127.0.0.1:{tools.port}", "a")


def test_each_application_has_its_own_keys_models_and_metrics(support: App, tools: App) -> None:
    def list_counted_applications() -> set[str]:
        samples = [sample for sample in exported_metrics() if sample.name == "ray_raylm_tokens_total"]
        return {sample.labels["application"] for sample in samples}

    for app, other in ((support, tools), (tools, support)):
        assert app.complete().status_code == 200
        assert app.complete(key=other.key).status_code == 401
        assert app.complete(model=other.name).status_code == 404
    wait_until(lambda: {"support", "tools"} <= list_counted_applications(), "both are counted", interval_s=1)


def test_a_gateway_gets_a_new_key_without_restarting_an_engine(tools: App, models: dict[str, Path]) -> None:
    engines = engine_processes()
    old_key = tools.key
    tools.key_file.write_text("new-key")
    tools.deploy(models["one"], gateway="always")
    assert [tools.complete(key=key).status_code for key in (old_key, "new-key")] == [401, 200]
    assert engine_processes() == engines


def test_a_server_responds_while_one_of_its_gateways_is_dead(tools: App) -> None:
    processes = psutil.Process().children(recursive=True)
    gateway, _ = (process for process in processes if "ServeReplica:tools:gateway" in command_line(process))
    gateway.kill()
    gateway.wait()
    assert [tools.complete().status_code for _ in range(10)] == [200] * 10


# The last two tests scale `tools` to zero, and then delete that application.


def test_an_idle_model_scales_to_zero_and_back(tools: App, models: dict[str, Path]) -> None:
    def count_replicas() -> int:
        return list_deployments(app_name="tools")[0].replicas["engine-tools"]

    before = tools.generate_text()
    tools.deploy(models["one"], gateway="always", num_replicas=[0, 1], downscale_delay_s=2)
    wait_until(lambda: len(engine_processes()) == 1, "only the other application has an engine", interval_s=0.5)
    assert tools.get("/health").status_code == 200
    assert [card["id"] for card in tools.get("/v1/models").json()["data"]] == ["tools"]
    assert count_replicas() == 0
    assert tools.generate_text() == before


def test_one_application_is_deleted_while_the_other_serves(
    support: App, tools: App, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_deploy(*words: str) -> Any:
        capsys.readouterr()
        assert main(["deploy", "--json", *words]) == 0
        return json.loads(capsys.readouterr().out)

    assert [each["app_name"] for each in run_deploy("--status")["applications"]] == ["support", "tools"]
    with check_responds_throughout(support, pause_s=1):
        deleted = run_deploy("--delete", "app_name=tools")
        assert (deleted["deleted"], deleted["url"]) == ("tools", tools.url)
        wait_until(lambda: len(engine_processes()) == 1, "only one engine runs")
    assert list(list_applications()) == ["support"]
    assert support.complete().status_code == 200
