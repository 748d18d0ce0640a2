"""What a server's URL means, which key it gets, and how many requests."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from raylm.config.inference import InferenceConfig
from raylm.errors import ConfigError, RaylmError, ServingError
from raylm.inference.backends.client import ApiClient, find_key_variable, get_concurrency
from tests.inference.backends.scripted_server import Reply, Script, answer, error, listing, serve_script


@pytest.fixture
def script() -> Iterator[Script]:
    with serve_script() as script:
        yield script


def connect(url: str, **settings: Any) -> ApiClient:
    return ApiClient(InferenceConfig(model=url, **settings))


@pytest.mark.parametrize(
    ("suffix", "path"),
    [
        ("", "/v1"),
        ("/#org/v2", "/v1"),
        ("/v1/#m", "/v1"),
        ("/vision", "/vision/v1"),
        ("/v1beta/openai/", "/v1beta/openai"),
        ("/openai/deployments/m?api-version=1", "/openai/deployments/m"),
    ],
)
def test_v1_is_added_unless_the_url_has_a_version(suffix: str, path: str) -> None:
    assert connect(f"http://localhost{suffix}").url == f"http://localhost{path}"


@pytest.mark.parametrize(
    ("models", "name", "expected"),
    [
        (listing("a"), "", "a"),
        (listing("a", "b"), "b", "b"),
        (listing("a", "a:b"), "b", "a:b"),
        (listing("a", "a:b", "b"), "b", "b"),
        (listing("a"), "a:idle", "a:idle"),
        (error(404, "No list."), "b", "b"),
        (listing("a", "a:b"), "", ConfigError),
        (listing("a:c", "b:c"), "c", ConfigError),
        (listing("a"), "b", ServingError),
        (listing("a", owner="llamacpp"), "a:b", ServingError),
        (listing(), "", ServingError),
        (error(503, "Starting."), "b", ServingError),
    ],
)
def test_a_name_means_one_model_or_is_an_error(
    script: Script, models: Reply, name: str, expected: str | type[RaylmError]
) -> None:
    script.models = models
    client = connect(f"{script.url}#{name}")
    if isinstance(expected, str):
        assert client.model == expected
    else:
        with pytest.raises(expected) as raised:
            _ = client.model
        assert raised.value.where == script.url


@pytest.mark.parametrize(
    ("url", "key"),
    [
        ("https://api.openai.com/v1#gpt", "OPENAI_API_KEY"),
        ("https://eu.API.openai.com", "OPENAI_API_KEY"),
        ("https://gateway.example:443/openai", "OPENAI_API_KEY"),
        ("http://localhost:8000/v1", "VLLM_API_KEY"),
        ("http://api.openai.com/v1", None),
        ("https://api.openai.com.example/v1", None),
        ("https://api.openai.com@other.example/v1", None),
        ("https://gateway.example/other/v1", None),
        ("https://gateway.example:8443/openai/v1", None),
    ],
)
def test_a_default_key_goes_only_to_its_own_server(url: str, key: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_BASE_URL", "https://gateway.example/openai/v1/")
    assert find_key_variable(url) == key


def test_a_named_key_is_sent_but_never_shown(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_ADMIN_KEY", "foreign")
    monkeypatch.setenv("OPENAI_CUSTOM_HEADERS", "authorization: foreign\nX-Key: foreign")
    monkeypatch.setenv("MINE", "CANARY\n")
    script.reply = lambda text: error(401, "CANARY is wrong.")
    with pytest.raises(ServingError) as rejected:
        connect(script.url, api_key_env="MINE").post("completions", {})
    assert script.requests[0]["key"] == "Bearer CANARY"
    assert "foreign" not in script.last_headers
    with pytest.raises(ConfigError) as unset:
        connect(script.url, api_key_env="CANARY")
    assert unset.value.where == "api_key_env"
    assert "CANARY" not in f"{rejected.value} {unset.value}"


def test_only_other_hosts_are_reached_through_the_proxy(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", script.url.removesuffix("/v1"))
    monkeypatch.setenv("no_proxy", "")
    for url in (script.url, "http://far.invalid"):
        connect(url).post("completions", {})
    assert [request["path"] for request in script.requests] == ["/v1/completions", "http://far.invalid/v1/completions"]


def test_other_hosts_get_fewer_requests_at_a_time() -> None:
    assert [get_concurrency(InferenceConfig(model=f"http://{host}")) for host in ("[::1]", "localhost.org")] == [64, 8]


@pytest.mark.parametrize(("concurrency", "wait_s", "do_three_meet"), [(3, 30, True), (2, 0.2, False)])
def test_threads_share_one_window(script: Script, concurrency: int, wait_s: float, do_three_meet: bool) -> None:
    barrier = threading.Barrier(3)

    def reply(text: str) -> Reply:
        with suppress(threading.BrokenBarrierError):
            barrier.wait(wait_s)
        return answer()

    script.reply = reply
    client = connect(script.url, concurrency=concurrency)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(client.post, ["completions"] * 3, [{}] * 3))
    assert barrier.broken != do_three_meet


def test_a_slow_request_holds_up_neither_the_others_nor_an_interrupt() -> None:
    release = threading.Event()
    finished = []

    def send(item: int) -> int:
        if item == 0:
            release.wait(30)
        finished.append(item)
        return -item

    results = connect("http://localhost", concurrency=2).map_unordered(send, range(40))
    assert [next(results) for _ in range(39)] == [(item, -item) for item in range(1, 40)]
    with pytest.raises(KeyboardInterrupt):
        results.throw(KeyboardInterrupt())
    assert 0 not in finished
    release.set()
