"""A server behind HAProxy in a separate process, started like `raylm serve` and stopped with ctrl-c.

gateway/test_server.py tests the other proxy.
"""

import copy
import json
import os
import re
import signal
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest
from openai import OpenAI

from raylm.cli.chat import HELP, chat_in_terminal
from raylm.cluster.placement import Node
from raylm.config.inference import ChatConfig
from raylm.config.serving import ServeConfig
from raylm.data.problems import RowProblem
from raylm.data.templates.presets import PRESETS
from raylm.data.templates.resolve import load_chat_template
from raylm.data.tokenization.encoder import Encoder
from raylm.data.tokenization.table import TokenSequence
from raylm.errors import ServingError
from raylm.inference.chat import open_chat
from raylm.serving.proxy import HttpProxy
from raylm.serving.server import run_server
from tests.data.support import bot, call, chat, result
from tests.serving.admission_support import LIMITED_KEY, SENTINEL, self_signed
from tests.serving.servers import KEY, MODEL, Running
from tests.support.ports import free_port
from tests.support.processes import command_line, is_running

MESSAGES: list[Any] = [{"role": "user", "content": "hello, who are you? ✓ 你好"}]


def greedy_chat(client: OpenAI, model: str, tokenizer: Any, *, stream: bool) -> str:
    """Returns a completion of 24 printable tokens, because random weights prefer bytes that are not text."""
    printable = [token for token in range(3, len(tokenizer)) if tokenizer.decode([token]).isascii()]
    request: dict[str, Any] = {"model": model, "messages": MESSAGES, "temperature": 0, "max_tokens": 24}
    request["extra_body"] = {"allowed_token_ids": printable}
    if not stream:
        return client.chat.completions.create(**request).choices[0].message.content or ""
    chunks = client.chat.completions.create(**request, stream=True)
    return "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)


def test_haproxy_listens(server: Running) -> None:
    assert server.proxy == "haproxy"


def test_the_start_is_logged_phase_by_phase(server: Running) -> None:
    phases = [line.partition("  ")[0] for line in server.log.read_text().splitlines() if line.endswith(" elapsed")]
    first, *between, last = phases  # a slow start also logs what the replica is doing
    assert first == "starting Ray"
    assert any(re.fullmatch(r"loading \S+ and starting vLLM", phase) for phase in between)
    assert last == f"tiny-llama: ready at {server.url}/v1"


def test_the_model_is_listed_under_the_last_part_of_its_path(server: Running) -> None:
    assert [model.id for model in server.client().models.list()] == ["tiny-llama"]


def test_a_streamed_response_has_the_same_text(server: Running, tokenizer: Any) -> None:
    whole = greedy_chat(server.client(), "tiny-llama", tokenizer, stream=False)
    assert len(whole) >= 24
    assert greedy_chat(server.client(), "tiny-llama", tokenizer, stream=True) == whole


def test_usage_comes_once_at_the_end_of_a_stream_that_asks_for_it(server: Running) -> None:
    request: dict[str, Any] = {"model": "tiny-llama", "messages": MESSAGES, "max_tokens": 4, "stream": True}
    chunks = list(server.client().chat.completions.create(**request, stream_options={"include_usage": True}))
    assert [bool(chunk.usage) for chunk in chunks] == [False] * (len(chunks) - 1) + [True]
    assert not any(chunk.usage for chunk in server.client().chat.completions.create(**request))


def test_a_busy_server_streams_all_text_and_usage(server: Running) -> None:
    """Each of the 40 choices counts as a running request."""
    request: dict[str, Any] = {"model": "tiny-llama", "messages": MESSAGES, "max_tokens": 40, "n": 40, "stream": True}
    request |= {"stream_options": {"include_usage": True}, "extra_body": {"allowed_token_ids": [40]}}
    *chunks, last = server.client().chat.completions.create(**request)
    assert last.usage.completion_tokens == 1600
    texts: list[list[str]] = [[] for _ in range(40)]
    for [choice] in (chunk.choices for chunk in chunks):
        texts[choice.index].append(choice.delta.content or "")
    assert {"".join(parts) for parts in texts} == {"F" * 40}


def test_completions(server: Running) -> None:
    answer = server.client().completions.create(model="tiny-llama", prompt="hello", max_tokens=5, temperature=0)
    assert answer.usage is not None
    assert answer.usage.completion_tokens == 5


def test_a_short_shared_prefix_is_cached(server: Running) -> None:
    shared = list(range(100, 140))
    hits = []
    for question in ([5, 6], [7, 8]):
        body = {"model": MODEL, "prompt": shared + question, "max_tokens": 1}
        server.get("/v1/completions", "POST", json=body).raise_for_status()
        hits.append(server.metrics()["vllm:prefix_cache_hits_total"])
    assert hits[1] - hits[0] == 32


def test_tokenization_is_the_models_own(server: Running, tokenizer: Any) -> None:
    answer = server.get("/tokenize", "POST", json={"model": "tiny-llama", "prompt": "hello world"}).json()
    assert answer["tokens"] == tokenizer("hello world", add_special_tokens=False)["input_ids"]


# All of OpenAI's fields: vLLM writes those that are missing into the prompt as null.
TOOLS = [{"type": "function", "function": {"name": "f", "description": "d", "parameters": {"z": 1, "a": "é"}}}]
ASKED: list[dict[str, Any]] = [
    chat("hello", "yes"),
    chat("hello", " yes\n", "who are you? ✓", "the answer 你好"),
    {"messages": [{"role": "system", "content": "be kind"}, *chat("hello", "yes", "world", "no")["messages"]]},
    {"tools": TOOLS, **chat("hello", "yes")},
    {"messages": [*chat("a")["messages"], bot("", tool_calls=[call("f", x="é")]), result("3"), bot("done")]},
]


def test_every_preset_is_served_as_it_is_trained(server: Running, tokenizer: Any) -> None:
    """For all presets, training, the exported Jinja template and vLLM's /tokenize give the same token ids."""
    encoder = Encoder(tokenizer)
    compared = 0
    for name in PRESETS:
        template = load_chat_template(name, tokenizer, "tiny")
        for conversation in ASKED:
            try:
                trained = encoder.encode(template.render(conversation).sequences)[-1]
            except RowProblem:
                continue
            assert isinstance(trained, TokenSequence)
            ids = trained.input_ids.tolist()
            messages = [
                {**message, "tool_calls": [_with_text_arguments(c) for c in message["tool_calls"]]}
                if "tool_calls" in message
                else {**message, "tool_call_id": "1"}
                if message["role"] == "tool"
                else message
                for message in conversation["messages"]
            ]
            body = {"model": "tiny-llama", "messages": messages, "chat_template": template.to_jinja()}
            body |= {"add_generation_prompt": False, "add_special_tokens": False}
            if "tools" in conversation:
                body["tools"] = conversation["tools"]
            opens_thinking = name.startswith("deepseek_r1")  # only in a prompt, like the official templates below
            if opens_thinking:
                body |= {"messages": messages[:-1], "add_generation_prompt": True}
            answer = server.get("/tokenize", "POST", json=body)
            assert answer.status_code == 200, (name, answer.text)
            served = answer.json()["tokens"]
            if opens_thinking:
                ids = ids[: trained.loss_mask.argmax()]
            elif "<|im_end|>" not in template.to_jinja():  # this tokenizer lacks the end token, so raylm adds its own
                assert ids.pop() == tokenizer.eos_token_id
                served = served[: len(ids)]
            assert served == ids, (name, conversation)
            compared += 1
    assert compared > 80


OFFICIAL = (
    "Qwen3.5-4B",
    "openai-gpt-oss-120b",
    "google-gemma-4-31B-it",
    "NVIDIA-Nemotron-3-Nano-30B-A3B-BF16",
    "GLM-4.6",
    "mistralai-Ministral-3-14B-Reasoning-2512",
)


@pytest.mark.skipif(
    "RAYLM_SHARED" not in os.environ,
    reason="set RAYLM_SHARED to a folder with chat-templates (CONTRIBUTING.md#real-data)",
)
def test_assistant_turns_are_trained_after_the_ids_that_vllm_makes_of_their_prompt(
    server: Running, tokenizer: Any
) -> None:
    """With the official templates of six models, also if the prompt begins a thinking block."""
    messages = chat("hello", "yes", "who are you? ✓", "the answer")["messages"]
    for name in OFFICIAL:
        other = copy.deepcopy(tokenizer)
        other.chat_template = (Path(os.environ["RAYLM_SHARED"]) / "chat-templates" / f"{name}.jinja").read_text()
        sequences = load_chat_template("auto", other, name).render({"messages": messages}).sequences
        trained = Encoder(tokenizer).encode(sequences)[-1]
        assert isinstance(trained, TokenSequence)
        body = {"model": "tiny-llama", "messages": messages[:-1], "chat_template": other.chat_template}
        served = server.get("/tokenize", "POST", json={**body, "add_special_tokens": False}).json()["tokens"]
        assert trained.input_ids[: len(served)].tolist() == served, name
        assert trained.loss_mask[len(served)], name


def _with_text_arguments(function_call: dict[str, Any]) -> dict[str, Any]:
    """Returns a tool call in the form in which clients send it back."""
    function = function_call["function"]
    return {**function_call, "id": "1", "function": {**function, "arguments": json.dumps(function["arguments"])}}


def test_an_unknown_model_is_404(server: Running) -> None:
    answer = server.get("/v1/chat/completions", "POST", json={"model": "other", "messages": MESSAGES})
    assert (answer.status_code, answer.json()["error"]["code"]) == (404, 404)


@pytest.mark.parametrize("stream", [False, True])
def test_a_prompt_over_the_context_is_400_and_the_next_request_works(server: Running, stream: bool) -> None:
    body = {"model": "tiny-llama", "prompt": [5] * 300, "max_tokens": 4, "stream": stream}
    answer = server.get("/v1/completions", "POST", json=body)
    assert answer.status_code == 400
    assert "256" in answer.json()["error"]["message"]
    assert server.get("/v1/completions", "POST", json={**body, "prompt": [5] * 3}).status_code == 200


def test_chatting_in_the_terminal(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """A first turn, a reset, a second turn, and /quit. The completions of the tiny model are random text."""
    lines = iter(["hello", "/reset", "", "/what", "hello", "/quit"])
    shown: list[str] = []
    prompts: list[str] = []

    def read(prompt: str) -> str:
        prompts.append(prompt)
        return next(lines)

    def talk(url: str, **settings: Any) -> None:
        with open_chat(ChatConfig(model=url, system="Be brief.", max_tokens=8, **settings)) as chat:
            chat_in_terminal(chat, read=read, write=shown.append)

    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    monkeypatch.setenv("CHAT_KEY", KEY)
    talk(server.url, api_key_env="CHAT_KEY", top_k=1, min_p=0.1, repetition_penalty=1.1, seed=1)
    assert prompts == ["> "] * 6
    text = "".join(shown)
    assert text.startswith("tiny-llama at http://127.0.0.1:")
    before, after = text.split("Started over.\n")
    assert before.split(HELP)[1] == after.split(HELP)[1]  # nothing of the first turn is left
    with pytest.raises(ServingError, match="key"):
        talk(server.url)
    with pytest.raises(ServingError):
        talk(f"http://127.0.0.1:{free_port()}")


def test_a_port_in_use_is_refused_before_anything_starts(server: Running, served_model_dir: Path) -> None:
    taken = ServeConfig(model=str(served_model_dir), port=int(server.url.rsplit(":", 1)[1]))
    with pytest.raises(ServingError, match="Address already in use"), run_server(taken):
        pass


def test_no_prompt_is_logged(server: Running) -> None:
    """Sends valid and invalid requests. The last test of this module reads the log files."""
    bodies: list[dict[str, Any]] = [
        {"prompt": SENTINEL, "max_tokens": 2},
        {"prompt": SENTINEL * 100},
        {"prompt": SENTINEL, "max_tokens": SENTINEL},
        {"prompt": {SENTINEL: SENTINEL}},
        {"prompt": SENTINEL, "temperature": -1},
    ]
    for number, body in enumerate(bodies):
        answer = server.get("/v1/completions", "POST", json={"model": "tiny-llama", **body})
        assert answer.status_code == (400 if number else 200), answer.text
    messages = [{"role": "user", "content": SENTINEL}]
    for stream in (False, True):
        body = {"model": "tiny-llama", "messages": messages, "max_tokens": 2, "stream": stream}
        assert server.get("/v1/chat/completions", "POST", json=body).status_code == 200
    broken = {"content": f'{{"prompt": "{SENTINEL}'.encode(), "headers": {"content-type": "application/json"}}
    assert server.get("/v1/completions", "POST", **broken).status_code == 400


def test_ctrl_c_leaves_no_process_and_keys_and_prompts_nowhere(server: Running) -> None:
    """Stops the shared server, so it is the last test that uses it."""
    started = psutil.Process(server.process.pid).children(recursive=True)
    command_lines = [command_line(process) for process in started]
    assert any("haproxy" in line for line in command_lines)
    assert any("EngineCore" in line for line in command_lines)
    server.process.send_signal(signal.SIGINT)
    server.process.wait(timeout=60)
    assert list(filter(is_running, started)) == []
    hidden = [text.encode() for text in (KEY, LIMITED_KEY, SENTINEL)]
    assert not any(text in line.encode() for line in command_lines for text in hidden)
    files = [file for file in server.ray_dir.rglob("*") if file.is_file()]
    assert any(file.name.startswith("access_") for file in files)
    assert not [file for file in [server.log, *files] for text in hidden if text in file.read_bytes()]


def test_faults_of_certificates_are_found_before_anything_starts(served_model_dir: Path, tmp_path: Path) -> None:
    certificate, _ = self_signed(tmp_path)
    (tmp_path / "other").mkdir()
    _, other = self_signed(tmp_path / "other")
    config = {"model": str(served_model_dir), "port": free_port(), "tls_cert_file": str(certificate)}
    for file, fault in ((other, "must be a certificate and its key"), (tmp_path / "absent", "cannot be read")):
        with (
            pytest.raises(ServingError, match=fault),
            run_server(ServeConfig.model_validate({**config, "tls_key_file": str(file)})),
        ):
            pass


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> mock.MagicMock:
    """Replaces raylm's calls to a running cluster, which has no application until one is submitted."""
    cluster = mock.MagicMock()
    results = {
        "run_proxy": nullcontext(HttpProxy("127.0.0.1", 9000, "haproxy", has_tls=False)),
        "clean_up_processes": nullcontext(cluster.children),
        **dict.fromkeys(("connect_to_ray", "hold_application_lock", "hold_serve_lock"), nullcontext()),
        **dict.fromkeys(("would_start_ray", "uses_local_ray"), False),
        **dict.fromkeys(("claim_application", "read_owner"), b"me"),
        **dict.fromkeys(("describe_connecting", "describe_application"), "text"),
        **dict.fromkeys(("find_application", "check_other_applications", "submit_application")),
        **dict.fromkeys(("wait_for_application", "log_choices")),
    }
    for name, value in results.items():
        getattr(cluster, name).return_value = value
        monkeypatch.setattr(f"raylm.serving.server.{name}", getattr(cluster, name))
    submitted = mock.Mock(deployments={})
    cluster.find_application.side_effect = lambda _: submitted if cluster.submit_application.called else None
    monkeypatch.setattr("raylm.serving.plan.find_nodes", lambda _: [Node({"CPU": 8})])
    monkeypatch.setattr("ray.serve.delete", cluster.delete)
    return cluster


def test_a_server_runs_under_its_name_and_prefix_until_the_block_ends(cluster: mock.MagicMock) -> None:
    config = ServeConfig(
        model="m",
        aliases=["n"],
        num_replicas=(1, 2),
        app_name="mine",
        route_prefix="/team",
        cluster_address="head:6379",
    )
    with run_server(config) as endpoint:
        assert (endpoint.url, endpoint.models, endpoint.app_name) == ("http://127.0.0.1:9000/team", ("m", "n"), "mine")
        cluster.connect_to_ray.assert_called_once_with("head:6379")
        cluster.check_other_applications.assert_called_once()
        cluster.run_proxy.assert_called_once_with(config, is_autoscaled=True)
        cluster.wait_for_application.assert_called_once_with(mock.ANY, endpoint.url)
    cluster.delete.assert_called_once_with("mine")


def test_an_application_of_another_program_is_neither_deleted_nor_replaced(cluster: mock.MagicMock) -> None:
    with run_server(ServeConfig(model="m")):
        cluster.read_owner.return_value = b"another program"
    with pytest.raises(ServingError, match=r"^cluster"), run_server(ServeConfig(model="m")):
        pass
    cluster.submit_application.assert_called_once()
    cluster.delete.assert_not_called()
