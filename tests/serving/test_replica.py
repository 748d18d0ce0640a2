"""A replica, from the user's config to what its engine gets: arguments, variables, and each request after the hooks."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.engines import stream_merging
from raylm.errors import ConfigError
from tests.serving.in_process import LocalServer, make_plan, serve_in_process
from tests.serving.middleware.vllm_support import MESSAGES
from tests.support.fake_hub import FakeHub
from tests.support.tiny_model import CHATML, build_tokenizer

CHAT = "/v1/chat/completions"
TOOLS = [{"type": "function", "function": {"name": "f"}}]


@pytest.fixture(scope="module")
def folder(two_versions: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Keys, a template, an adapter of rank 12 with its own defaults, and a tokenizer with one token too many."""
    folder = tmp_path_factory.mktemp("replica")
    (folder / "keys.yaml").write_text("[{name: alice, key: al1ce}, {name: bob, key: b0b}]")
    (folder / "template.yaml").write_text("{user: 'Q: {content}', header: ' A:', end: '<|im_start|>'}")
    adapter = shutil.copytree(two_versions / "v2", folder / "adapters" / "polite")
    (adapter / "generation_config.json").write_text(json.dumps({"temperature": 0.25, "eos_token_id": 77}))
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(["<extra>"])
    tokenizer.save_pretrained(folder / "tokenizer")
    return folder


@pytest.fixture(scope="module")
def local(served_model_dir: Path, folder: Path) -> Iterator[LocalServer]:
    settings = {
        "model": str(served_model_dir),
        "name": "mine",
        "aliases": ["old"],
        "dtype": "bf16",
        "max_model_len": 300,
        "rope": {"type": "linear", "factor": 2},
        "kv_cache_gib": 0.25,
        "template": str(folder / "template.yaml"),
        "speculation": {"method": "ngram", "num_speculative_tokens": 3},
        "adapters": str(folder / "adapters"),
        "max_loras": 3,
        "api_key_file": str(folder / "keys.yaml"),
        "engine": {"seed": 7, "tokenizer": str(folder / "tokenizer")},
    }
    node = {
        "VLLM_API_KEY": "n0de",
        "VLLM_CPU_KVCACHE_SPACE": "3",
        "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
        "RAY_SERVE_HAPROXY_SOCKET_PATH": str(folder / "haproxy" / "admin.sock"),
    }
    with (
        mock.patch("raylm.serving.replica.count_cores", return_value=5),
        serve_in_process(make_plan(settings), **node) as server,
    ):
        yield server


def reach_engine(local: LocalServer, key: str = "al1ce", **body: Any) -> Any:
    """Asks for a completion, and returns the request as the engine got it."""
    response = local.complete(key, **body)
    assert response.status_code == 200, response.text
    return local.engines[0].requests[-1]


def test_the_engine_gets_the_users_settings(local: LocalServer) -> None:
    config = local.engines[0].config
    model = config.model_config
    assert (str(model.dtype), model.max_model_len, model.seed) == ("torch.bfloat16", 300, 7)
    assert model.hf_config.rope_parameters["factor"] == 2
    assert config.cache_config.kv_cache_memory_bytes == 2**28
    assert (config.speculative_config.method, config.speculative_config.num_speculative_tokens) == ("ngram", 3)
    assert (config.lora_config.max_loras, config.lora_config.max_lora_rank) == (3, 16)
    assert config.parallel_config.worker_extension_cls.endswith(".CpuLoraWorkerExtension")


def test_a_lone_replica_uses_its_nodes_cores(local: LocalServer) -> None:
    assert local.engines[0].environment["OMP_NUM_THREADS"] == "5"


def test_the_engine_generates_before_any_client_asks(local: LocalServer) -> None:
    assert local.engines[0].requests[0].external_req_id == "raylm-start"


def test_haproxys_folder_is_private_on_the_replicas_node(local: LocalServer, folder: Path) -> None:
    assert (folder / "haproxy").stat().st_mode & 0o777 == 0o700


def test_the_plans_keys_win_over_the_nodes(local: LocalServer) -> None:
    assert [local.complete(key).status_code for key in (None, "n0de", "b0b")] == [401, 401, 200]


def test_keys_do_not_share_a_prefix_cache(local: LocalServer) -> None:
    alice, again, bob = (reach_engine(local, key).cache_salt for key in ("al1ce", "al1ce", "b0b"))
    assert alice == again != bob


@pytest.mark.parametrize(("asked", "logged"), [("old", "mine"), ("polite", "mine:polite")])
def test_tokens_are_charged_to_the_key_and_the_model(local: LocalServer, asked: str, logged: str) -> None:
    assert local.complete("b0b", model=asked).json()["model"] == logged
    line = local.read_last_log_line()
    assert (line["key"], line["model"], line["prompt_tokens"], line["completion_tokens"]) == ("bob", logged, 3, 2)
    assert "request" not in line


def test_only_an_adapters_requests_get_its_weights_and_defaults(local: LocalServer) -> None:
    adapted = reach_engine(local, model="mine:polite")
    assert adapted.lora_request.lora_name.startswith("polite@")
    assert adapted.sampling_params.temperature == 0.25
    assert 77 in adapted.sampling_params.stop_token_ids
    base = reach_engine(local, model="mine")
    assert (base.lora_request, base.sampling_params.temperature) == (None, 1)
    assert 77 not in base.sampling_params.stop_token_ids


def test_the_template_renders_the_prompt_and_ends_the_reply(local: LocalServer, tokenizer: Any) -> None:
    assert local.post(CHAT, "al1ce", messages=MESSAGES).status_code == 200
    request = local.engines[0].requests[-1]
    assert tokenizer.decode(request.prompt_token_ids) == "Q: hello A:"
    assert tokenizer.convert_tokens_to_ids("<|im_start|>") in request.sampling_params.stop_token_ids


@pytest.mark.parametrize(
    ("route", "body", "status"),
    [
        ("/invocations", {"prompt": "hello"}, 404),
        ("/v1/load_lora_adapter", {}, 404),
        ("/v1/completions", {"prompt": "hello", "model": "rude"}, 404),
        ("/v1/completions", {"prompt": "<extra>"}, 400),
        (CHAT, {"messages": MESSAGES, "tools": TOOLS}, 400),
        (CHAT, {"messages": MESSAGES, "chat_template_kwargs": {"padding": True}}, 400),
    ],
)
def test_what_never_reaches_the_engine(local: LocalServer, route: str, body: dict[str, Any], status: int) -> None:
    before = len(local.engines[0].requests)
    assert local.post(route, "al1ce", **body).status_code == status
    assert len(local.engines[0].requests) == before


def test_a_grammar_applies_at_once_and_its_failure_is_the_clients_error(local: LocalServer) -> None:
    grammar = {"regex": "a+"}
    assert reach_engine(local, structured_outputs=grammar).reasoning_ended
    with mock.patch.object(local.engines[0], "finish_reason", "ERROR"):
        assert local.complete("al1ce", structured_outputs=grammar).status_code == 400


@pytest.mark.parametrize("stream", [True, False])
def test_only_streams_are_paced(local: LocalServer, stream: bool) -> None:
    with mock.patch.object(stream_merging, "pace_outputs", wraps=stream_merging.pace_outputs) as pace:
        reach_engine(local, stream=stream)
    assert pace.called == stream


def test_the_engines_metrics_go_to_ray_and_to_the_page(local: LocalServer) -> None:
    loggers = local.deployments["engine"]._engine.logger_manager.stat_loggers
    assert {"RayPrometheusStatLogger", "PrometheusStatLogger"} <= {type(logger).__name__ for logger in loggers}


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_health_check_ends_a_replica_whose_engine_is_dead(local: LocalServer, is_dead: bool) -> None:
    assert local.client.portal
    with mock.patch.object(local.engines[0].resources, "engine_dead", is_dead), mock.patch("os._exit") as exit_process:
        local.client.portal.call(local.deployments["engine"].check_health)
    assert exit_process.called == is_dead


def test_without_a_length_the_context_is_as_long_as_fits(served_model_dir: Path) -> None:
    with serve_in_process(make_plan({"model": str(served_model_dir)})) as plain:
        assert plain.engines[0].config.model_config.original_max_model_len == -1


def test_a_replica_of_a_hub_model_has_the_nodes_key_and_the_users_options(hub: FakeHub, served_model_dir: Path) -> None:
    hub.commit({file.name: file.read_bytes() for file in served_model_dir.iterdir()})
    with mock.patch.dict("os.environ", VLLM_API_KEY=""):
        plan = make_plan(
            {"model": "org/rows", "api_key_file": "none", "share_prefix_cache": True, "tool_call_parser": "hermes"}
        )
    with serve_in_process(plan, VLLM_API_KEY="n0de") as other:
        assert other.complete().status_code == 401
        assert reach_engine(other, "n0de").cache_salt is None
        assert other.post(CHAT, "n0de", messages=MESSAGES, tools=TOOLS).status_code == 200
        assert other.client.get("/v1/models", headers={"x-api-key": "n0de"}).json()["data"][0]["root"] == "org/rows"


def test_the_advised_request_defaults_reach_the_engine(served_model_dir: Path, tmp_path: Path) -> None:
    guide = (Path(__file__).parents[2] / "docs/serving.md").read_text()
    (tmp_path / "own.jinja").write_text(guide.split("```jinja\n")[1].split("```")[0] + CHATML)
    settings = [f"engine.chat_template={tmp_path}/own.jinja"]
    for name, value in {"temperature": 0.25, "max_tokens": 8}.items():
        with pytest.raises(ConfigError) as raised:
            load_config(ServeConfig, served_model_dir, [f"{name}={value}"])
        settings += [f"{key}={value}" for key in re.findall(r"(engine\.\S+)=", str(raised.value))]
    config = load_config(ServeConfig, served_model_dir, settings)
    with serve_in_process(make_plan(config.model_dump(exclude_unset=True))) as server:
        for body in ({}, {"temperature": 2, "max_tokens": 20}):
            assert server.client.post(CHAT, json={"messages": MESSAGES, **body}).status_code == 200
            request = server.engines[0].requests[-1]
            assert request.sampling_params.temperature == body.get("temperature", 0.25)
            assert request.sampling_params.max_tokens == 8
            assert build_tokenizer().decode(request.prompt_token_ids).startswith("<|im_start|>system\nBe brief.")
