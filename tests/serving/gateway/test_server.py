"""Two models behind one gateway, as a client sees them, behind the Python proxy with a certificate.
tests/serving/test_upgrades.py has a gateway behind HAProxy.

The first model has a long context, so that an answer can be cut off while it is written. The second computes
embeddings. test_ingress.py has the names that lead to a model.
"""

import json
import re
import ssl
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPSConnection
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import pytest
from openai import BadRequestError, NotFoundError, OpenAI
from transformers import AutoTokenizer

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.serving.server import run_server
from tests.serving.admission_support import access_lines, self_signed
from tests.serving.servers import exported_metrics, read_metrics
from tests.support.ports import free_port
from tests.support.processes import engine_processes
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # tests/serving/test_combinations.py has a gateway in each commit

KEY = "s3cret-gateway"
COUNTED_KEY = "s3cret-counted"
PROMPT = [5, 6, 7, 8, 9]
NAMES = "org/long, small, gpt-4o, embed"
MESSAGES: list[Any] = [{"role": "user", "content": "hello"}]


@dataclass
class Running:
    """The server's URL, and the folders of the two models."""

    url: str
    long: Path
    embed: Path
    trust: ssl.SSLContext
    """What httpx takes as `verify`: trust in the server's certificate."""

    def get(self, path: str, method: str = "GET", key: str | None = KEY, **options: Any) -> httpx.Response:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        options |= {"timeout": 60, "trust_env": False, "verify": self.trust}
        return httpx.request(method, self.url + path, headers=headers, **options)

    def client(self) -> OpenAI:
        http = httpx.Client(verify=self.trust, trust_env=False, timeout=60)
        return OpenAI(base_url=f"{self.url}/v1", api_key=KEY, max_retries=0, http_client=http)

    def metrics(self, model: str) -> dict[str, float]:
        return read_metrics(self.get(f"/metrics?model={model}").text)


@pytest.fixture(scope="module")
def server(ray_cluster: Any, served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    folder = tmp_path_factory.mktemp("gateway")
    (folder / "keys.yaml").write_text(
        f"- {{name: main, key: {KEY}}}\n- {{name: counted, key: {COUNTED_KEY}, requests_per_minute: 1}}\n"
    )
    long = build_tiny_model(
        folder / "long", hidden_size=128, num_hidden_layers=1, max_position_embeddings=32768, initializer_range=0.2
    )
    certificate, key = self_signed(folder)
    config = {
        "models": [
            {"model": str(long), "name": "org/long", "aliases": ["small", "gpt-4o"]},
            {"model": str(served_model_dir), "name": "embed", "engine": {"runner": "pooling", "convert": "embed"}},
        ],
        "kv_cache_gib": 0.1,
        "dtype": "float32",
        "api_key_file": str(folder / "keys.yaml"),
        "port": free_port(),
        "tls_cert_file": str(certificate),
        "tls_key_file": str(key),
    }
    trust = ssl.create_default_context(cafile=certificate)
    with run_server(load_config(ServeConfig, config)) as endpoint:
        assert endpoint.proxy == "python"
        yield Running(endpoint.url, long, served_model_dir, trust)
    assert ray_cluster.is_initialized()
    assert not engine_processes()


def greedy(folder: Path, count: int = 8) -> list[int]:
    """Returns the most likely tokens, computed by transformers."""
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    ids = list(PROMPT)
    with torch.no_grad():
        for _ in range(count):
            ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
    return ids[len(PROMPT) :]


def test_every_model_is_listed_with_its_own_cards(server: Running) -> None:
    cards = server.client().models.list().data
    assert [card.id for card in cards] == ["org/long", "small", "gpt-4o", "embed"]
    assert [card.max_model_len for card in cards] == [32768, 32768, 32768, 256]  # type: ignore[attr-defined]


def test_with_a_certificate_only_https_works(server: Running) -> None:
    assert server.url.startswith("https://127.0.0.1:")
    for url in (server.url, server.url.replace("https", "http")):  # the certificate is nobody's
        with pytest.raises(httpx.HTTPError):
            httpx.get(f"{url}/health", trust_env=False)


def test_a_second_server_is_refused(server: Running) -> None:
    config = ServeConfig(model=str(server.embed), port=free_port())
    with pytest.raises(ServingError, match="already runs an application 'raylm'"), run_server(config):
        pass


@pytest.mark.parametrize("name", ["org/long", "small"])
def test_a_name_leads_to_its_model(server: Running, name: str) -> None:
    """The tokens are the same as those of transformers with the weights of that folder."""
    expected = greedy(server.long)
    body = {"model": name, "prompt": PROMPT, "max_tokens": 8, "temperature": 0, "ignore_eos": True}
    response = server.get("/v1/completions", "POST", json={**body, "return_token_ids": True}).json()
    assert response["choices"][0]["token_ids"] == expected
    assert response["model"] == "org/long"  # not the alias, as in vLLM


@pytest.mark.parametrize("name", ["org/long", "gpt-4o"])
def test_a_stream_has_the_same_text_as_a_complete_response(server: Running, name: str) -> None:
    request: dict[str, Any] = {"model": name, "messages": MESSAGES, "max_tokens": 16, "temperature": 0}
    whole = server.client().chat.completions.create(**request)
    chunks = list(
        server.client().chat.completions.create(**request, stream=True, stream_options={"include_usage": True})
    )
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices) == (
        whole.choices[0].message.content
    )
    assert {chunk.model for chunk in chunks} == {whole.model}
    assert chunks[-1].usage == whole.usage


def test_the_first_token_does_not_wait_for_the_last(server: Running) -> None:
    """The engine still generates when the client has the first chunks."""
    request: dict[str, Any] = {"model": "small", "prompt": PROMPT, "max_tokens": 30000}
    before = server.metrics("small")["vllm:generation_tokens_total"]
    with server.client().completions.create(**request, stream=True, extra_body={"ignore_eos": True}) as chunks:
        assert len(list(islice(chunks, 50))) == 50
        assert server.metrics("small")["vllm:generation_tokens_total"] - before < 15000
    wait_until(lambda: server.metrics("small")["vllm:num_requests_running"] == 0, "the request has ended")


def test_an_unknown_model_is_404_in_the_shape_of_vllm(server: Running) -> None:
    """The error object is the same as that of an engine for the unknown adapter `small:x`."""
    for body in ({"prompt": PROMPT}, {"prompt": PROMPT, "stream": True}):
        response = server.get("/v1/completions", "POST", json={"model": "other", **body})
        own = server.get("/v1/completions", "POST", json={"model": "small:x", **body})
        assert (response.status_code, own.status_code) == (404, 404)
        ours = response.json()["error"]
        engines = own.json()["error"]
        assert ours.keys() == engines.keys()
        assert [ours[key] for key in ("type", "param", "code")] == [engines[key] for key in ("type", "param", "code")]
        assert ours["message"] == f"The model `other` does not exist. Use one of {NAMES}, or MODEL:ADAPTER."
    with pytest.raises(NotFoundError):
        server.client().chat.completions.create(model="other", messages=MESSAGES)


def test_a_request_that_names_no_model_is_refused_with_the_names(server: Running) -> None:
    response = server.get("/v1/completions", "POST", json={"prompt": PROMPT})
    assert response.status_code == 400
    assert NAMES in response.json()["error"]["message"]


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b'"text"', b"\xff\xfe", b'{"model": ["small"]}', b'{"model": {}}']
)
def test_odd_bodies_are_4xx(server: Running, content: bytes) -> None:
    response = server.get("/v1/completions", "POST", content=content)
    assert 400 <= response.status_code < 500, response.text


def test_other_routes_go_by_the_model_too(server: Running, tokenizer: Any) -> None:
    ids = tokenizer("hello world", add_special_tokens=False)["input_ids"]
    for name, limit in (("small", 32768), ("embed", 256)):
        response = server.get("/tokenize", "POST", json={"model": name, "prompt": "hello world"}).json()
        assert (response["tokens"], response["max_model_len"]) == (ids, limit)
        back = server.get("/detokenize", "POST", json={"model": name, "tokens": ids}).json()
        assert back["prompt"] == "hello world"
    assert "version" in server.get("/version").json()
    assert server.get("/nothing").status_code == 404
    assert server.get("/v1/completions", "PUT").status_code == 405


def test_a_prompt_over_the_context_is_400(server: Running) -> None:
    body = {"model": "small", "prompt": [5] * 32769, "max_tokens": 4}
    for stream in (False, True):
        response = server.get("/v1/completions", "POST", json={**body, "stream": stream})
        assert (response.status_code, "32768" in response.text) == (400, True)


def test_only_health_is_open_without_the_key(server: Running) -> None:
    assert server.get("/health", key=None).status_code == 200
    for path in ("/v1/models", "/metrics", "/v1/completions", "/version", "/nothing"):
        assert server.get(path, key=None).status_code == 401
        assert server.get(path, key="wrong").status_code == 401


def test_metrics_are_those_of_the_model_that_is_named(server: Running) -> None:
    for model in ("org/long", "embed"):
        page = server.get(f"/metrics?model={model}").text
        assert set(re.findall(r'^vllm:.*model_name="(.*?)"', page, re.M)) == {model}
    response = server.get("/metrics")
    assert (response.status_code, response.json()["error"]["param"]) == (400, "model")


def test_ray_exports_requests_and_tokens_by_key(server: Running) -> None:
    body = {"model": "org/long", "prompt": PROMPT, "max_tokens": 8, "ignore_eos": True}
    for status in (200, 429):
        assert server.get("/v1/completions", "POST", key=COUNTED_KEY, json=body).status_code == status

    def exported() -> dict[tuple[str, ...], float]:
        mine = [sample for sample in exported_metrics() if sample.labels.get("key") == "counted"]
        names = ("status", "model", "kind")
        return {(s.name, *(s.labels[name] for name in names if name in s.labels)): s.value for s in mine}

    expected = {
        ("ray_raylm_requests_total", "200"): 1,
        ("ray_raylm_requests_total", "429"): 1,
        ("ray_raylm_tokens_total", "org/long", "prompt"): len(PROMPT),
        ("ray_raylm_tokens_total", "org/long", "completion"): 8,
    }
    wait_until(lambda: exported() == expected, f"Ray exports {expected}")
    engines = {s.labels["model_name"] for s in exported_metrics() if s.name == "ray_vllm_generation_tokens_total"}
    assert "org/long" in engines
    assert not any("inter_token_latency" in sample.name for sample in exported_metrics())  # a call into Ray per token
    assert "vllm:inter_token_latency_seconds" in server.get("/metrics?model=org/long").text


@pytest.mark.parametrize("stream", [True, False])
def test_a_client_that_leaves_ends_its_request_in_the_engine(server: Running, stream: bool) -> None:
    """30,000 tokens would take minutes."""

    def tokens() -> float:
        return server.metrics("small")["vllm:generation_tokens_total"]

    def running() -> float:
        return server.metrics("small")["vllm:num_requests_running"]

    body = {"model": "small", "prompt": PROMPT, "max_tokens": 30000, "ignore_eos": True, "stream": stream}
    url = httpx.URL(server.url)
    with closing(HTTPSConnection(url.host, url.port, context=server.trust)) as connection:
        headers = {"authorization": f"Bearer {KEY}", "content-type": "application/json"}
        connection.request("POST", "/v1/completions", json.dumps(body), headers)
        wait_until(lambda: running() == 1, "the request runs")
    wait_until(lambda: running() == 0, "the request has ended", timeout_s=60)
    before = tokens()
    time.sleep(0.5)
    assert tokens() == before
    assert before < 25000
    assert server.get("/health").status_code == 200


def test_forced_calls_of_a_model_without_tools_in_its_template(server: Running) -> None:
    """With default settings, arguments follow the schema, and requests that let the model choose a tool are refused."""
    tokenizer = AutoTokenizer.from_pretrained(server.long)
    # JSON allows any white space, and a random model writes it until the end.
    spaces = {str(number): -100 for number in range(len(tokenizer)) if tokenizer.decode([number]).isspace()}
    schema = {"type": "object", "properties": {"n": {"enum": [7]}}, "required": ["n"], "additionalProperties": False}
    tool = {"type": "function", "function": {"name": "pick", "parameters": schema}}
    body = {"model": "small", "messages": MESSAGES, "tools": [tool], "max_tokens": 120}
    body |= {"parallel_tool_calls": False, "logit_bias": spaces}
    for choice in ("required", {"type": "function", "function": {"name": "pick"}}):
        response = server.get("/v1/chat/completions", "POST", json={**body, "tool_choice": choice})
        assert response.status_code == 200, response.text
        function = response.json()["choices"][0]["message"]["tool_calls"][0]["function"]
        assert (function["name"], json.loads(function["arguments"])) == ("pick", {"n": 7})
    response = server.get("/v1/chat/completions", "POST", json=body)
    assert (response.status_code, response.json()["error"]["param"]) == (400, "tool_choice")


def embedding(folder: Path, text: str) -> list[float]:
    """Returns the last hidden state of the last token, normalized to length 1, computed by transformers."""
    import torch
    from transformers import AutoModel

    ids = AutoTokenizer.from_pretrained(folder)(text, return_tensors="pt")["input_ids"]
    with torch.no_grad():
        hidden = AutoModel.from_pretrained(folder, dtype=torch.float32)(ids).last_hidden_state[0, -1]
    found: list[float] = (hidden / hidden.norm()).tolist()
    return found


def test_embeddings_are_those_of_the_model_and_charged(server: Running, tokenizer: Any) -> None:
    texts = ["hello world", "who are you?", "the answer is yes. " * 4]
    tokens = sum(len(tokenizer(text)["input_ids"]) for text in texts)
    request_id = "embeds"
    create = server.client().embeddings.create
    response = create(model="embed", input=texts, extra_headers={"x-request-id": request_id})
    for item, text in zip(response.data, texts, strict=True):
        assert item.embedding == pytest.approx(embedding(server.embed, text), abs=1e-4)
    assert (response.model, response.usage.prompt_tokens) == ("embed", tokens)

    def charged() -> list[tuple[str, int, int]]:
        lines = [line for line in access_lines() if line["request_id"] == request_id]
        return [(line["key"], line["prompt_tokens"], line["completion_tokens"]) for line in lines]

    assert wait_until(charged, "the request is in the access log") == [("main", tokens, 0)]
    for model, route in (("small", "embeddings"), ("embed", "completions")):
        assert server.get(f"/v1/{route}", "POST", json={"model": model, "input": "x", "prompt": "x"}).status_code == 404
    with pytest.raises(BadRequestError, match=r"input .*2049.* 2048"):
        create(model="embed", input=["hello"] * 2049)
