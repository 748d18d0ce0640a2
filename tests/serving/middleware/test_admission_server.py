"""Admission control of a server with an engine. test_guard*.py test it without an engine.

The server is shared. It accepts the keys in admission_support.py.
"""

import json
import re
import socket
from typing import Any

import httpx
import pytest
from openai import RateLimitError

from tests.serving.admission_support import LIMITED_KEY, PRIVATE_KEY, logged, wait_until_idle
from tests.serving.servers import KEY, MODEL, Running
from tests.support.waiting import wait_until

ALL = list(range(3, 259))
MESSAGES: list[Any] = [{"role": "user", "content": "hello, who are you? ✓ 你好"}]


def test_only_health_is_open_without_the_key(server: Running) -> None:
    """Every route that the app describes; test_vllm_routes.py has the others."""
    assert server.get("/health", key=None).status_code == 200
    paths: dict[str, dict[str, Any]] = server.get("/openapi.json").json()["paths"]
    routes = [(path, method.upper()) for path, methods in paths.items() for method in methods if path != "/health"]
    assert len(routes) > 10
    others = [("/metrics", "GET"), ("/docs", "GET"), ("/openapi.json", "GET"), ("/nothing", "GET")]
    for path, method in routes + others:
        assert server.get(path, method, key=None).status_code == 401, (method, path)
        assert server.get(path, method, key="wrong").status_code == 401, (method, path)
    assert server.get("/metrics").status_code == 200


COUNTED: list[tuple[str, dict[str, Any]]] = [
    ("chat/completions", {"messages": MESSAGES, "max_tokens": 9}),
    ("chat/completions", {"messages": MESSAGES, "max_tokens": 9, "n": 3, "temperature": 1}),
    ("chat/completions", {"messages": MESSAGES, "max_tokens": 7, "stream": True}),
    ("chat/completions", {"messages": MESSAGES, "max_tokens": 7, "stream": True, "n": 2, "temperature": 1}),
    ("completions", {"prompt": ["hello", "who are you?", "a b c"], "max_tokens": 5, "ignore_eos": True}),
    ("completions", {"prompt": "hello", "max_tokens": 5, "n": 2, "temperature": 1, "echo": True}),
    ("completions", {"prompt": ["hello", "a"], "max_tokens": 40, "stop": ["e", "a", "i"], "allowed_token_ids": ALL}),
    ("completions", {"prompt": "hello", "max_tokens": 40, "stream": True, "stop": "e", "allowed_token_ids": ALL}),
    ("completions", {"prompt": [1] * 200, "max_tokens": 20, "stream": True, "ignore_eos": True}),
    ("responses", {"input": "hello", "max_output_tokens": 6}),
]


@pytest.mark.parametrize("number", range(len(COUNTED)))
def test_tokens_are_counted_as_vllm_reports_them(server: Running, number: int) -> None:
    route, body = COUNTED[number]
    streamed = {"stream_options": {"include_usage": True}} if body.get("stream") else {}
    request_id = f"counted-{number}"
    response = server.get(
        f"/v1/{route}", "POST", json={"model": "tiny-llama", **body, **streamed}, headers={"x-request-id": request_id}
    )
    assert response.status_code == 200, response.text
    assert response.headers.get_list("x-request-id") == [request_id]
    if streamed:
        *_, last, _done = (line for line in response.text.splitlines() if line)
        usage = json.loads(last.removeprefix("data: "))["usage"]
    else:
        usage = response.json()["usage"]
    names = ("input_tokens", "output_tokens") if route == "responses" else ("prompt_tokens", "completion_tokens")
    reported = [usage[name] for name in names]
    line = logged(server, request_id)
    assert [line["prompt_tokens"], line["completion_tokens"]] == reported
    assert min(reported) > 0
    assert (line["key"], line["status"], line["outcome"]) == ("main", 200, "complete")
    assert line["path"] == f"/v1/{route}"
    assert line["response_bytes"] == len(response.content)
    assert 0 < line["first_byte_s"] <= line["seconds"]


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_that_hangs_up_ends_its_request_in_the_engine(server: Running, tokenizer: Any, stream: bool) -> None:
    """What was generated until then is booked."""
    body = {"model": "tiny-llama", "prompt": "hello", "max_tokens": 250, "ignore_eos": True, "stream": stream}
    body |= {"n": 100, "temperature": 1}
    if stream:  # which keeps the replica so busy that it serves /metrics only afterwards
        body["logprobs"] = 5
    request_id = f"hangs-up-{stream}"
    content = json.dumps(body).encode()
    head = (
        f"POST /v1/completions HTTP/1.1\r\nHost: t\r\nAuthorization: Bearer {KEY}\r\nX-Request-Id: {request_id}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n\r\n"
    )
    url = httpx.URL(server.url)
    generated = server.metrics()["vllm:generation_tokens_total"]
    with socket.create_connection((url.host, url.port)) as connection:
        connection.sendall(head.encode() + content)
        if stream:
            begun = b""
            while b"data:" not in begun:
                begun += connection.recv(4096)
        else:
            wait_until(lambda: server.metrics()["vllm:generation_tokens_total"] > generated, "the engine generates")
    headers = {"authorization": f"Bearer {KEY}"}
    with httpx.Client(base_url=server.url, headers=headers, trust_env=False, timeout=60) as client:
        wait_until_idle(client, "tiny-llama")
    line = logged(server, request_id)
    assert line["outcome"] == "disconnect"
    assert line["prompt_tokens"] == len(tokenizer("hello")["input_ids"])
    assert int(stream) <= line["completion_tokens"] < 100 * 250
    assert server.get("/v1/completions", "POST", json={**body, "n": 1, "max_tokens": 3}).status_code == 200


def test_a_key_has_limits_of_its_own(server: Running) -> None:
    body = {"model": "tiny-llama", "prompt": "hello", "max_tokens": 4}
    responses = [server.get("/v1/completions", "POST", key=LIMITED_KEY, json=body) for _ in range(3)]
    assert [response.status_code for response in responses] == [200, 200, 429]
    assert responses[2].json()["error"]["code"] == "rate_limit_exceeded"
    assert 1 <= int(responses[2].headers["retry-after"]) <= 30
    assert [response.headers["x-ratelimit-remaining-requests"] for response in responses] == ["1", "0", "0"]
    assert responses[0].headers["x-ratelimit-limit-tokens"] == "60000"
    assert server.get("/v1/models", key=LIMITED_KEY).status_code == 200
    assert server.get("/v1/completions", "POST", json=body).status_code == 200
    with pytest.raises(RateLimitError, match="2 requests per minute"):
        server.client(LIMITED_KEY).completions.create(**body)


def test_a_body_that_is_too_large_is_413(server: Running) -> None:
    response = server.get("/v1/completions", "POST", content=b"x" * (16 * 2**20 + 1))
    assert (response.status_code, response.json()["error"]["code"]) == (413, "request_too_large")
    chunks = (b"x" * 2**20 for _ in range(17))
    response = server.get("/v1/completions", "POST", content=chunks)
    assert (response.status_code, response.json()["error"]["code"]) == (413, "request_too_large")


def test_a_request_for_too_many_completions_is_400(server: Running) -> None:
    body = {"model": "tiny-llama", "prompt": "hello", "max_tokens": 1, "temperature": 1}
    response = server.get("/v1/completions", "POST", json={**body, "n": 129})
    assert response.status_code == 400
    assert "n must be at most 128, got 129." in response.json()["error"]["message"]
    response = server.get("/v1/completions", "POST", json={**body, "prompt": ["hello"] * 2049})
    assert (response.status_code, response.json()["error"]["param"]) == (400, "prompt")


@pytest.mark.parametrize("stream", [False, True])
def test_a_client_cannot_choose_the_id(server: Running, stream: bool) -> None:
    body = {"model": MODEL, "messages": MESSAGES, "max_tokens": 1, "n": 2, "stream": stream, "request_id": "trace-1"}
    for headers in ({}, {"x-request-id": "trace-1"}):
        answer = server.get("/v1/chat/completions", "POST", json=body, headers=headers)
        assert answer.status_code == 200
        assert "trace-1" not in answer.text


@pytest.mark.parametrize("route", ["chat/completions", "completions", "responses", "messages"])
def test_keys_do_not_share_a_prefix_cache(server: Running, route: str) -> None:
    text = f"{route} " + "x y " * 45
    messages = {"messages": [{"role": "user", "content": text}], "max_tokens": 1}
    bodies = {"completions": {"prompt": text, "max_tokens": 1}, "responses": {"input": text, "max_output_tokens": 1}}

    def count_hits(key: str, **salt: str) -> float:
        """Returns the number of cached tokens of all requests so far, after one more."""
        body = {"model": MODEL, **bodies.get(route, messages), **salt}
        assert server.get(f"/v1/{route}", "POST", key=key, json=body).status_code == 200
        return float(re.findall(r"^vllm:prefix_cache_hits_total\{.*\} (\S+)$", server.get("/metrics").text, re.M)[0])

    hits = count_hits(KEY)
    assert count_hits(PRIVATE_KEY) == hits
    assert count_hits(PRIVATE_KEY, cache_salt="main") == hits
    assert count_hits(KEY) > hits
