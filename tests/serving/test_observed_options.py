"""One replica with options that the shared one lacks: speculation, a single adapter, a template, OpenTelemetry."""

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.serving.lora.completions import COMMON, TOKENS, agree, ask
from tests.serving.lora.support import greedy, merged_model
from tests.serving.request_table import completion
from tests.serving.servers import MODEL, Running, replica_process
from tests.support.vllm_programs import VllmPrograms
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SENTINEL = "sentinel-of-a-prompt"
TRACE_ID = "0af7651916cd43dd8448eb211c80319c"


class Collector(ThreadingHTTPServer):
    """An OTLP collector over HTTP that stores the traces."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.bodies: list[bytes] = []


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        self.server.bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    with Collector() as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def observed(
    vllm: VllmPrograms,
    served_model_dir: Path,
    two_versions: Path,
    tmp_path_factory: pytest.TempPathFactory,
    collector: Collector,
) -> Iterator[Running]:
    folder = tmp_path_factory.mktemp("observed")
    (folder / "robin.jinja").write_text("{% for message in messages %}###Human: {{ message.content }}{% endfor %}")
    settings = [
        f"model={served_model_dir}",
        "kv_cache_gib=0.1",
        "dtype=float32",
        "engine.speculative_config={method: ngram, num_speculative_tokens: 3, prompt_lookup_max: 3}",
        f"adapter={two_versions / 'v1'}",
        f"engine.otlp_traces_endpoint=http://127.0.0.1:{collector.server_port}/v1/traces",
        f"engine.chat_template={folder / 'robin.jinja'}",
    ]
    with replica_process(
        vllm, settings, folder, OTEL_EXPORTER_OTLP_TRACES_PROTOCOL="http/protobuf", OTEL_BSP_SCHEDULE_DELAY="500"
    ) as server:
        yield server


def test_metrics_of_speculation_add_up(observed: Running) -> None:
    body = completion(prompt=[40, 41, 42, 43] * 12, max_tokens=60, ignore_eos=True).body
    assert observed.get("/v1/completions", "POST", json=body).status_code == 200
    metrics = observed.metrics()
    accepted = metrics["vllm:spec_decode_num_accepted_tokens_total"]
    assert metrics["vllm:spec_decode_num_draft_tokens_total"] >= accepted > 0
    assert metrics["vllm:spec_decode_num_accepted_tokens_per_pos_total"] == accepted


def test_one_adapter_is_served_next_to_its_base(observed: Running, served_model_dir: Path, two_versions: Path) -> None:
    """The completions are those of PEFT's merged model, and of the base model."""
    base = greedy(merged_model(served_model_dir, None), COMMON, TOKENS)
    adapted = greedy(merged_model(served_model_dir, two_versions / "v1"), COMMON, TOKENS)
    assert base[0] != adapted[0]
    assert agree(ask(observed, f"{MODEL}:v1")[0], adapted)
    assert agree(ask(observed, MODEL)[0], base)


def test_an_adapter_chats_with_the_template_from_a_file(observed: Running, tokenizer: Any) -> None:
    body = {"model": f"{MODEL}:v1", "messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
    response = observed.get("/v1/chat/completions", "POST", json=body | {"return_token_ids": True})
    assert tokenizer.decode(response.json()["prompt_token_ids"]) == "###Human: Hi"


def test_a_request_is_a_span_of_the_clients_trace_without_its_prompt(observed: Running, collector: Collector) -> None:
    from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

    headers = {"traceparent": f"00-{TRACE_ID}-b7ad6b7169203331-01"}
    body = completion(prompt=SENTINEL).body
    assert observed.get("/v1/completions", "POST", json=body, headers=headers).status_code == 200

    def spans() -> list[tuple[str, str]]:
        return [
            (span.name, span.trace_id.hex())
            for body in collector.bodies
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in resource.scope_spans
            for span in scope.spans
        ]

    wait_until(lambda: ("llm_request", TRACE_ID) in spans(), "the collector has the span")
    assert not any(SENTINEL.encode() in body for body in collector.bodies)
