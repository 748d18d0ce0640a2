"""Routing by prefix with two replicas, and scaling to zero and back."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.endpoint import serve
from tests.ports import free_port
from tests.serving.servers import exported_metrics
from tests.tiny import build_tiny_model
from tests.waiting import wait_until

BLOCK = 32
pytestmark = pytest.mark.slow


def ask(url: str, body: dict[str, Any]) -> dict[str, Any]:
    answer = httpx.post(f"{url}/v1/completions", json=body, timeout=300, trust_env=False)
    assert answer.status_code == 200, answer.text
    return dict(answer.json())


def by_replica(model: str, counter: str) -> dict[str, float]:
    """Returns one of vLLM's counters for each replica of the model, as exported by Ray."""
    values: dict[str, float] = {}
    for sample in exported_metrics():
        if sample.name == f"ray_vllm_{counter}_total" and sample.labels["model_name"] == model:
            replica = sample.labels["ReplicaId"]
            values[replica] = values.get(replica, 0) + sample.value
    return values


def test_a_conversation_comes_back_to_the_replica_that_has_its_beginning(ray_cluster: Any, tmp_path: Path) -> None:
    """Each later turn finds all complete blocks of the previous turn in the prefix cache. With other routing, it
    does not."""
    model = build_tiny_model(tmp_path / "turns", hidden_size=128, max_position_embeddings=2048)
    settings = {"model": str(model), "kv_cache_gib": 0.1, "port": free_port(), "engine": {"block_size": BLOCK}}
    conversations = [[10 + number, *range(20, 276)] for number in range(16)]
    with serve(load_config(ServeConfig, {**settings, "num_replicas": 2, "routing": "prefix"})) as server:
        expected = 0
        for turn in range(3):
            for head in conversations:
                prompt = head + list(range(90, 90 + BLOCK * turn))
                expected += (len(head) + BLOCK * (turn - 1)) // BLOCK * BLOCK if turn else 0
                ask(server.url, {"prompt": prompt, "max_tokens": 1})
        total = 3 * len(conversations) + 2  # each replica asks its engine for one token before any client does
        wait_until(lambda: sum(by_replica("turns", "request_success").values()) == total, "Ray has counted all")
        requests = by_replica("turns", "request_success")
        assert sum(by_replica("turns", "prefix_cache_hits").values()) == expected
        assert len(requests) == 2
        assert min(requests.values()) >= 10  # three conversations at least


@pytest.mark.parametrize("gateway", ["auto", "always"])
def test_a_model_without_work_goes_to_sleep_and_wakes(ray_cluster: Any, served_model_dir: Path, gateway: str) -> None:
    from ray import serve as ray_serve

    settings = {"model": str(served_model_dir), "name": "m", "kv_cache_gib": 0.1, "port": free_port()}
    scaled = {"num_replicas": [0, 1], "downscale_delay_s": 2, "gateway": gateway}
    name = "engine" if gateway == "auto" else "engine-m"

    def replicas() -> int:
        deployment = ray_serve.status().applications["raylm"].deployments[name]
        return deployment.replica_states.get("RUNNING", 0)  # type: ignore[call-overload,no-any-return]

    with serve(load_config(ServeConfig, {**settings, **scaled})) as server:
        before = ask(server.url, {"prompt": [5, 6, 7], "max_tokens": 4, "temperature": 0})
        wait_until(lambda: replicas() == 0, "the replica has stopped", interval_s=0.5)
        if gateway == "always":  # answers by itself; without a gateway any request wakes the model
            assert httpx.get(f"{server.url}/health", trust_env=False, timeout=60).status_code == 200
            cards = httpx.get(f"{server.url}/v1/models", trust_env=False, timeout=60).json()["data"]
            assert ([card["id"] for card in cards], replicas()) == (["m"], 0)
        after = ask(server.url, {"prompt": [5, 6, 7], "max_tokens": 4, "temperature": 0})
        assert after["choices"] == before["choices"]
