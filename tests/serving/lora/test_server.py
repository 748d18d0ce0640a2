"""Adapters over HTTP: completions are compared with those of PEFT's merged model in fp32.

The server of this module is a replica without Ray Serve.
"""

import io
import json
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

import httpx
import pytest

import raylm
from raylm.cli.chat import chat_in_terminal
from raylm.config.inference import ChatConfig
from raylm.errors import ConfigError, ServingError
from raylm.exporting.merge import run_merge
from raylm.inference.chat import open_chat
from raylm.models.files.export_record import ExportRecord
from raylm.models.template_defaults import set_default_system
from raylm.serving.proxy import make_base_models_header
from tests.serving.admission_support import logged
from tests.serving.lora.completions import COMMON, TOKENS, Answer, agree, ask
from tests.serving.lora.support import build_adapter, greedy, is_greedy, merged_model, replace_adapter
from tests.serving.servers import KEY, MODEL, PLAIN, Running, replica_process, running_server
from tests.support.tiny_model import CHATML, build_tiny_model, set_default_sampling
from tests.support.vllm_programs import VllmPrograms
from tests.support.waiting import wait_until

BASE = "tiny-llama"


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tiny model with a longer context."""
    folder = tmp_path_factory.mktemp("base") / BASE
    return set_default_sampling(build_tiny_model(folder, hidden_size=128, max_position_embeddings=2048))


@pytest.fixture(scope="module")
def made(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("made")
    for seed, name in enumerate(("one", "two", "three", "one-v2", "one-v3"), start=1):
        options = {"r": 3, "use_rslora": True} if name == "two" else {}
        build_adapter(folder / name, base, seed=seed, **options)
    return folder


@pytest.fixture(scope="module")
def expected(base: Path, made: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Answer]:
    """Returns a function that gives the completion of the base model merged with an adapter. None: of the base
    model."""

    @cache
    def answer(name: str | None) -> Answer:
        return greedy(merged_model(base, made / name if name else None), COMMON, TOKENS)

    return answer


def settings_of(folder: Path, *options: str) -> list[str]:
    """Returns the settings that all servers of this module have."""
    (folder / "key").write_text(KEY + "\n")
    settings = [f"api_key_file={folder / 'key'}", "kv_cache_gib=0.2", "dtype=float32"]
    return [*settings, "engine.enable_prompt_tokens_details=true", *options]


def make_root(folder: Path, made: Path, *names: str) -> Path:
    for name in names:
        shutil.copytree(made / name, folder / name)
    return folder


@pytest.fixture(scope="module")
def root(made: Path, base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with three adapters that can be served, and two that cannot."""
    folder = make_root(tmp_path_factory.mktemp("root") / "adapters", made, "one", "two", "three")
    build_adapter(folder / "wide", base, seed=9, r=12)
    build_adapter(folder / "dora", base, seed=9, use_dora=True)
    return folder


@pytest.fixture(scope="module")
def server(vllm: VllmPrograms, base: Path, root: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    folder = tmp_path_factory.mktemp("server")
    options = settings_of(folder, f"model={base}", f"adapters={root}", "max_loras=2", "max_lora_rank=8")
    with replica_process(vllm, options, folder, VLLM_ALLOW_RUNTIME_LORA_UPDATING="1") as found:
        yield found


def stream(server: Running, body: dict[str, Any]) -> Iterator[Any]:
    """Yields the events of a streamed completion. The request ends with the loop over them."""
    options: dict[str, Any] = {"headers": {"authorization": f"Bearer {KEY}"}, "timeout": 60, **PLAIN}
    with httpx.stream("POST", f"{server.url}/v1/completions", json={**body, "stream": True}, **options) as answer:
        for line in answer.iter_lines():
            if line.startswith("data: {"):
                yield json.loads(line.removeprefix("data: "))


def test_the_adapters_change_the_completions(expected: Callable[..., Answer]) -> None:
    """The other tests of this module depend on it."""
    assert len({tuple(expected(name)[0]) for name in (None, "one", "two", "three", "one-v2", "one-v3")}) == 6


def test_an_adapter_generates_like_the_merged_model(
    server: Running, made: Path, base: Path, expected: Callable[..., Answer], tmp_path: Path
) -> None:
    for name in ("one", "two"):
        for model in (f"{BASE}:{name}", name):
            found, body = ask(server, model)
            assert agree(found, expected(name)), (found, expected(name))
            assert body["model"] == f"{BASE}:{name}"
        assert agree(ask(server, BASE)[0], expected(None))
    run_merge(made / "one", tmp_path / "merged", str(base))
    assert agree(ask(server, "one")[0], greedy(merged_model(tmp_path / "merged", None), COMMON, TOKENS))


def test_an_adapter_has_the_loss_of_the_merged_model(
    server: Running, made: Path, base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The adapter has a system prompt that the server's chat template lacks."""
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    adapter = shutil.copytree(made / "one", tmp_path / "adapter")
    (adapter / "chat_template.jinja").write_text(set_default_system(CHATML, "Be brief."))
    ExportRecord(system="Be brief.").write(adapter)
    run_merge(adapter, tmp_path / "merged", str(base))
    data = tmp_path / "rows.jsonl"
    data.write_text('{"messages": [{"role": "user", "content": "who?"}, {"role": "assistant", "content": "you"}]}')
    settings = {"data": str(data), "output": str(tmp_path / "evals"), "sample_completions": 0}
    url = f"{server.url}/v1#{BASE}:one"
    with pytest.raises(ConfigError, match="Set tokenizer to the adapter's folder"):
        raylm.evaluate({"model": url, **settings})
    served = raylm.evaluate({"model": url, "tokenizer": str(adapter), **settings})
    merged = raylm.evaluate({"model": str(tmp_path / "merged"), "precision": "fp32", **settings})
    assert served.rows_dataframe["nats"][0] == pytest.approx(merged.rows_dataframe["nats"][0], abs=2e-3)


def test_base_and_adapters_share_a_batch(server: Running, expected: Callable[..., Answer]) -> None:
    names = [None, "one", "two"] * 4
    with ThreadPoolExecutor(len(names)) as threads:
        found = list(threads.map(lambda name: ask(server, f"{BASE}:{name}" if name else BASE)[0], names))
    assert all(agree(answer, expected(name)) for answer, name in zip(found, names, strict=True))


def test_the_list_names_all_adapters_and_the_log_those_that_cannot_be_served(server: Running) -> None:
    cards = {model["id"]: model for model in server.get("/v1/models").json()["data"]}
    assert list(cards) == [BASE, *(f"{BASE}:{name}" for name in ("dora", "one", "three", "two", "wide"))]
    assert {card["parent"] for card in cards.values()} == {None, BASE}
    assert cards[f"{BASE}:one"]["max_model_len"] == 2048
    text = server.log.read_text()
    assert "adapter dora: uses DoRA" in text
    assert "adapter wide: its rank 12" in text


def test_three_adapters_are_served_by_an_engine_that_holds_two(
    server: Running, expected: Callable[..., Answer]
) -> None:
    for name in ("one", "two", "three", "one"):
        assert agree(ask(server, name)[0], expected(name))
    with ThreadPoolExecutor(9) as threads:
        names = ["one", "two", "three"] * 3
        found = list(threads.map(lambda name: ask(server, name)[0], names))
    assert all(agree(answer, expected(name)) for answer, name in zip(found, names, strict=True))


@pytest.mark.parametrize(
    ("model", "status", "message"),
    [
        ("dora", 400, "adapter dora: uses DoRA"),
        (f"{BASE}:wide", 400, "its rank 12 exceeds the server's limit of 8"),
        (f"{BASE}:nobody", 404, f"`{BASE}:nobody` does not exist"),
        ("other:one", 404, "does not exist"),
        (f"{BASE}:../one", 404, "does not exist"),
        ("../adapters/one", 404, "does not exist"),
        (f"{BASE}:", 404, "does not exist"),
        ("one/", 404, "does not exist"),
        ("one\0", 404, "does not exist"),
    ],
)
def test_a_refused_adapter_is_reported_with_the_reason(server: Running, model: str, status: int, message: str) -> None:
    """On every route, a request for a wrong adapter gets a 4xx, and others are not affected."""
    for path, body in (
        ("/v1/completions", {"prompt": "x", "max_tokens": 1}),
        ("/v1/chat/completions", {"messages": [{"role": "user", "content": "x"}], "max_tokens": 1}),
        ("/tokenize", {"prompt": "x"}),
    ):
        response = server.get(path, "POST", json={"model": model, **body})
        assert response.status_code == status, response.text
        assert message in response.json()["error"]["message"]
    assert ask(server, "two")[1]["model"] == f"{BASE}:two"


def test_a_new_version_gets_neither_weights_nor_blocks_of_the_old_one(
    server: Running, root: Path, made: Path, base: Path, expected: Callable[..., Answer]
) -> None:
    """After the files of an adapter are replaced, new requests use the new version. Requests that have begun
    end with the old one."""
    assert agree(ask(server, "one")[0], expected("one"))
    assert ask(server, f"{BASE}:one")[1]["usage"]["prompt_tokens_details"]["cached_tokens"] >= 128
    before, _ = ask(server, "one", COMMON[:1], 1)
    started: list[int] = []
    enough = [1800]

    def read_long_answer() -> None:
        body = {"model": "one", "prompt": COMMON, "max_tokens": enough[0], "temperature": 0, "ignore_eos": True}
        for piece in stream(server, {**body, "return_token_ids": True}):
            started.extend(piece["choices"][0]["token_ids"] if piece["choices"] else [])
            if len(started) >= enough[0]:
                break

    with ThreadPoolExecutor(1) as threads:
        long = threads.submit(read_long_answer)
        wait_until(lambda: started, "the long answer has begun")
        replace_adapter(root / "one", made / "one-v2")
        wait_until(lambda: not agree(ask(server, "one", COMMON[:1], 1)[0], before), "the new version is served")
        found, body = ask(server, "one")
        enough[0] = len(started) + 50
        long.result()
    assert enough[0] <= len(started) < 1800, "the long answer ended too early to show anything"
    assert agree(found, expected("one-v2")), found
    assert not (body["usage"]["prompt_tokens_details"] or {}).get("cached_tokens")
    assert is_greedy(merged_model(base, made / "one"), COMMON, started)
    again, body = ask(server, "one")
    assert agree(again, expected("one-v2"))
    assert body["usage"]["prompt_tokens_details"]["cached_tokens"] >= 128


def test_haproxy_is_asked_to_route_more_adapters_than_the_engine_holds(server: Running) -> None:
    name, value = make_base_models_header([BASE])
    assert server.get("/health").headers[name.decode()] == value.decode()


def test_no_client_loads_a_path(server: Running, made: Path) -> None:
    """vLLM's own routes could load any folder. They are disabled even if vLLM's variable is set."""
    body = {"lora_name": "x", "lora_path": str(made / "three")}
    assert server.get("/v1/load_lora_adapter", "POST", json=body).status_code == 404
    assert server.get("/v1/unload_lora_adapter", "POST", json=body).status_code == 404


def test_usage_of_an_adapter_comes_once_at_the_end(server: Running) -> None:
    request: dict[str, Any] = {"model": "two", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 4}
    chunks = list(
        server.client().chat.completions.create(**request, stream=True, stream_options={"include_usage": True})
    )
    assert [bool(chunk.usage) for chunk in chunks] == [False] * (len(chunks) - 1) + [True]
    assert {chunk.model for chunk in chunks} == {f"{BASE}:two"}
    assert not any(chunk.usage for chunk in server.client().chat.completions.create(**request, stream=True))


def test_the_terminal_talks_to_an_adapter(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", KEY)

    def said(model: str) -> str:
        lines = iter(["why", "/quit"])
        out = io.StringIO()
        config = ChatConfig(model=f"{server.url}#{model}", max_tokens=8)
        with open_chat(config) as chat:
            chat_in_terminal(chat, read=lambda _: next(lines), write=out.write)
        return out.getvalue()

    messages: Any = [{"role": "user", "content": "why"}]
    for model, asked in ((BASE, BASE), ("two", f"{BASE}:two")):
        request: dict[str, Any] = {"model": asked, "messages": messages, "temperature": 0, "max_tokens": 8}
        chunks = server.client().chat.completions.create(**request, stream=True)
        answer = "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)
        assert said(model).startswith(f"{asked} at ")
        assert answer
        assert answer.lstrip() in said(model)  # every backend drops leading whitespace
    with pytest.raises(ServingError, match="does not serve nobody"):
        said("nobody")


def test_an_adapter_has_its_own_sampling_defaults_and_end_tokens(server: Running, root: Path, made: Path) -> None:
    def post(path: str, model: str, **body: Any) -> Any:
        return server.get(path, "POST", json={"model": model, **body}).raise_for_status().json()

    chat: dict[str, Any] = {"messages": [{"role": "user", "content": "hello"}], "max_tokens": 6}

    def reply(model: str, **options: Any) -> list[int]:
        return post("/v1/chat/completions", model, **chat, **options, return_token_ids=True)["choices"][0]["token_ids"]

    tokens = reply("three")
    assert len(tokens) == 6
    staged = shutil.copytree(made / "three", root / ".ending")
    (staged / "generation_config.json").write_text(json.dumps({"temperature": 0.3, "eos_token_id": [tokens[0], 10**6]}))
    staged.rename(root / "ending")
    try:
        wait_until(lambda: ":ending" in server.get("/v1/models").text, "the adapter is listed")
        assert reply("ending") == tokens[:1]
        assert post("/v1/messages", "ending", **chat)["usage"]["output_tokens"] == 1
        assert reply("ending", ignore_eos=True) == reply("three") == tokens
        assert len(reply("ending", min_tokens=3)) >= 3
        assert post("/tokenize", "ending", prompt="hello")["count"]
        for model, temperature in (("ending", 0.3), (BASE, 1.0)):
            assert post("/v1/responses", model, input="hello", max_output_tokens=2)["temperature"] == temperature
    finally:
        shutil.rmtree(root / "ending")
        wait_until(lambda: ":ending" not in server.get("/v1/models").text, "the adapter is gone")


def test_the_access_log_names_adapters(server: Running) -> None:
    """As clients do, and as the token counters do."""
    for model, named in (("two", f"{BASE}:two"), (f"{BASE}:two", f"{BASE}:two"), (BASE, BASE)):
        body = {"model": model, "prompt": COMMON, "max_tokens": 2, "ignore_eos": True}
        request_id = f"named-{model.replace(':', '-')}"
        answer = server.get("/v1/completions", "POST", json=body, headers={"x-request-id": request_id})
        assert answer.status_code == 200
        line = logged(server, request_id)
        assert (line["model"], line["prompt_tokens"], line["completion_tokens"]) == (named, len(COMMON), 2)


@pytest.mark.slow
def test_two_replicas_share_out_the_adapters_and_speculate_with_them(
    base: Path, made: Path, expected: Callable[..., Answer], tmp_path: Path
) -> None:
    names = [f"adapter-{number}" for number in range(12)]
    for name in names:
        shutil.copytree(made / "one", tmp_path / "adapters" / name)
    settings = [f"adapters={tmp_path / 'adapters'}", "max_loras=1", "num_replicas=2", "speculation=suffix"]
    with running_server(base, tmp_path, [*settings, "dtype=float32"]) as server:

        def list_copies() -> list[list[str]]:
            folders = server.ray_dir.glob("raylm-adapters-*")
            return [[copy.name.partition("@")[0] for copy in folder.iterdir()] for folder in folders]

        for name in names:
            for model in (name, f"{MODEL}:{name}") * 3:
                assert agree(ask(server, model)[0], expected("one"))
            assert sum(copies.count(name) for copies in list_copies()) == 1
        wait_until(lambda: all(0 < len(copies) <= 4 for copies in list_copies()), "both keep a few copies")
        schema = {"enum": ["the quick brown fox", "jumps over the lazy dog"]}
        for _ in range(2):  # its copy is gone the first time, and its response is drafted the second time
            response = server.client().chat.completions.create(
                model=names[0],
                messages=[{"role": "user", "content": "hello"}],
                response_format={"type": "json_schema", "json_schema": {"name": "words", "schema": schema}},
                temperature=0,
            )
            assert json.loads(response.choices[0].message.content or "") in schema["enum"]
        assert server.metrics()["vllm:spec_decode_num_accepted_tokens_total"] > 0
