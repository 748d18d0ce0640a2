"""A server without a gateway behind the Python proxy, on the Ray of the test session; and an engine that cannot start.

tests/serving/gateway/test_server.py checks certificates and requests behind this proxy,
tests/serving/middleware/test_vllm_routes.py the templates of requests, tests/serving/middleware/test_queue.py and
tests/serving/middleware/test_timeout.py the limits, and test_proxy.py a replica that cannot start in Ray Serve.
"""

import json
import ssl
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

import httpx
import pytest
from openai import OpenAI

from raylm.config.serving import ModelArgs, ServeConfig
from raylm.serving.application import make_replica_environment
from raylm.serving.server import run_server
from tests.conftest import engine_processes
from tests.ports import free_port
from tests.serving.admission_support import self_signed, wait_until_idle
from tests.serving.test_server import greedy_chat
from tests.vllm_programs import VllmPrograms


@pytest.mark.slow
def test_the_python_proxy_on_a_ray_that_runs_already(
    ray_cluster: Any, served_model_dir: Path, tokenizer: Any, tmp_path: Path
) -> None:
    """With a certificate, a queue and a time limit."""
    certificate, key = self_signed(tmp_path)
    config = ServeConfig.model_validate(
        {
            **{"model": str(served_model_dir), "name": "tiny", "port": free_port(), "kv_cache_gib": 0.1},
            **{"tls_cert_file": str(certificate), "tls_key_file": str(key)},
            "limits": {"max_concurrent": 2, "max_queue": 1, "request_timeout_s": 5},
            "engine": {"max_num_seqs": 4},  # many completions take long and cost little
        }
    )
    with run_server(config) as endpoint:
        assert endpoint.proxy == "python"
        assert endpoint.url.startswith("https://127.0.0.1:")
        trust = ssl.create_default_context(cafile=certificate)
        http = httpx.Client(base_url=endpoint.url, verify=trust, trust_env=False, timeout=60)
        client = OpenAI(base_url=f"{endpoint.url}/v1", api_key="none", max_retries=0, http_client=http)
        whole = greedy_chat(client, "tiny", tokenizer, stream=False)
        assert len(whole) >= 24
        assert greedy_chat(client, "tiny", tokenizer, stream=True) == whole
        check_queue_and_time_limit(http)
    assert ray_cluster.is_initialized()
    assert not engine_processes()


def check_queue_and_time_limit(http: httpx.Client) -> None:
    """Two run, one waits, a fourth is sent away first; the three are late, and leave the engine idle."""
    endless = {"model": "tiny", "prompt": ["hello"] * 8, "max_tokens": 250, "n": 16, "temperature": 1}
    endless |= {"ignore_eos": True, "logprobs": 5}
    with (
        http.stream("POST", "/v1/completions", json={**endless, "stream": True}) as stream,  # it runs: it has headers
        ThreadPoolExecutor(3) as threads,
    ):
        requests = [threads.submit(http.post, "/v1/completions", json=endless) for _ in range(3)]
        first = next(as_completed(requests)).result()
        last_event = stream.read().decode().split("data: ")[-2]
    sent_away, *late = sorted((request.result() for request in requests), key=lambda response: response.status_code)
    assert sent_away is first
    assert (sent_away.status_code, sent_away.json()["error"]["code"]) == (429, "queue_full")
    assert int(sent_away.headers["retry-after"]) >= 1
    assert [response.status_code for response in (stream, *late)] == [200, 504, 504]
    for text in (last_event, *(response.text for response in late)):
        assert json.loads(text)["error"]["code"] == "request_timeout"
    wait_until_idle(http, "tiny")
    assert http.post("/v1/completions", json={**endless, "n": 1, "max_tokens": 3}).status_code == 200


REPLICA = """
import asyncio, sys
from raylm.config.serving import ModelArgs
from raylm.serving.replica import Replica
from raylm.errors import ServingError

try:
    asyncio.run(Replica.__new__(Replica).__init__(ModelArgs(model=sys.argv[1], kv_cache_gib=1e-6), None))
except ServingError as error:
    print("REASON", error)
"""


def test_a_replica_says_why_its_engine_does_not_start(
    vllm: VllmPrograms, served_model_dir: Path, tmp_path: Path
) -> None:
    """The reason is in the log of the engine's process."""
    variables = make_replica_environment(ModelArgs(model="m"), on_cpu=True)
    output = vllm.run(REPLICA, tmp_path, str(served_model_dir), **variables)
    assert f"REASON {served_model_dir}: the engine did not start: ValueError: No available memory" in output
