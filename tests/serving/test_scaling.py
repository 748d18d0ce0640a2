"""Scaling to zero and back."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.server import run_server
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


def ask(url: str, body: dict[str, Any]) -> dict[str, Any]:
    response = httpx.post(f"{url}/v1/completions", json=body, timeout=300, trust_env=False)
    assert response.status_code == 200, response.text
    return dict(response.json())


@pytest.mark.parametrize("gateway", ["auto", "always"])
def test_an_idle_model_scales_to_zero_and_back(ray_cluster: Any, served_model_dir: Path, gateway: str) -> None:
    from ray import serve

    settings = {"model": str(served_model_dir), "name": "m", "kv_cache_gib": 0.1, "port": free_port()}
    scaled = {"num_replicas": [0, 1], "downscale_delay_s": 2, "gateway": gateway}
    name = "engine" if gateway == "auto" else "engine-m"

    def replicas() -> int:
        deployment = serve.status().applications["raylm"].deployments[name]
        return deployment.replica_states.get("RUNNING", 0)  # type: ignore[call-overload,no-any-return]

    with run_server(load_config(ServeConfig, {**settings, **scaled})) as server:
        before = ask(server.url, {"prompt": [5, 6, 7], "max_tokens": 4, "temperature": 0})
        wait_until(lambda: replicas() == 0, "the replica has stopped", interval_s=0.5)
        if gateway == "always":  # responds by itself; without a gateway any request wakes the model
            assert httpx.get(f"{server.url}/health", trust_env=False, timeout=60).status_code == 200
            cards = httpx.get(f"{server.url}/v1/models", trust_env=False, timeout=60).json()["data"]
            assert ([(card["id"], card["owned_by"]) for card in cards], replicas()) == ([("m", "vllm")], 0)
        after = ask(server.url, {"prompt": [5, 6, 7], "max_tokens": 4, "temperature": 0})
        assert after["choices"] == before["choices"]
