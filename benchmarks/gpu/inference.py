"""The cases that start vLLM. raylm and plain vLLM each start with an empty compilation cache of their own."""

import asyncio
import json
import re
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from benchmarks.gpu.bench import RAYLM, Bench, Command, Figures, Result
from benchmarks.gpu.inputs import TICKETS, prepare_model, read_pairs, write_rows
from benchmarks.rounds import ROOT
from benchmarks.serve_overhead import Load, send_load
from benchmarks.serve_startup import KEY, KV_CACHE_BYTES, NAME, SMOLLM2
from raylm.engines.defaults import GPU_ENVIRONMENT
from tests.support.ports import free_port

STREAMS = (1, 64, 512)
MAX_TOKENS = 128
NUM_PROMPTS = 2000
_QUESTION = "I forgot my password and can't log in."
_CPU_ENGINE = {"enforce_eager": True, "kv_cache_memory_bytes": KV_CACHE_BYTES}


def run_readme_example(bench: Bench) -> Iterator[Result]:
    """Trains, evaluates and serves SmolLM2 with default settings, beside the CPU's results in the README."""
    run = bench.locate_output("tickets")
    model = [prepare_model(bench, "tiny"), "max_steps=5"] if bench.is_rehearsal else [SMOLLM2]
    trained = bench.run_raylm("train", *model, f"data={TICKETS}", "eval_ratio=0.1", f"output={run}")
    yield Result("train", {"seconds": trained.seconds, "steps": trained.result["steps"]})

    evaluated = bench.run_raylm("evaluate", run, f"output={bench.locate_output('evaluation')}")
    loss = next(result for result in evaluated.result["results"] if result["metric"] == "loss")
    before, after = (estimate["value"] for estimate in loss["scores"].values())
    figures = {"seconds": evaluated.seconds, "base's loss": before, "loss": after, "verdict": loss["verdict"]}
    yield Result("evaluate", figures)
    yield Result("evaluate on a CPU", read_cpu_results())

    with _serve_with_raylm(bench, run, "speculation=ngram") as (client, seconds):
        question = {"role": "user", "content": _QUESTION}
        answer = _ask(client, [question])
        _ask(client, [question, {"role": "assistant", "content": answer}, question])  # has something to draft from
        metrics = client.get("/metrics").text
    counts = {
        f"{kind} tokens": sum(
            map(float, re.findall(rf"(?m)^vllm:spec_decode_num_{kind}_tokens_total\S* (.+)", metrics))
        )
        for kind in ("draft", "accepted")
    }
    yield Result("serve", {"start s": seconds, **counts, "answer": ascii(answer)})


def read_cpu_results() -> Figures:
    """Returns the held-out losses and the verdict that the README shows."""
    row = re.search(r"(?m)^held-out +loss +\d+ +(\S+) +(\S+) .* (\w+) \(p", (ROOT / "README.md").read_text())
    assert row
    return {"base's loss": float(row[1]), "loss": float(row[2]), "verdict": row[3]}


def compare_servers(bench: Bench) -> Iterator[Result]:
    """Streams chats from Llama 3.1 8B through `raylm serve`, and then through vLLM's own server."""
    model = prepare_model(bench, "llama-3.1-8b")
    num_tokens = 4 if bench.is_rehearsal else MAX_TOKENS
    speeds = {}
    for side, serve in {"raylm": _serve_with_raylm, "vLLM": _serve_with_vllm}.items():
        with serve(bench, model) as (client, seconds):
            yield Result(side, {"start s": seconds})
            for num_streams in STREAMS[:2] if bench.is_rehearsal else STREAMS:
                bench.check_time()
                figures = _measure_streams(client.base_url.port, Load(num_streams, num_tokens))
                if side == "raylm":
                    speeds[num_streams] = figures["tokens/s"]
                else:
                    figures["raylm's speed"] = speeds[num_streams] / figures["tokens/s"]
                yield Result(f"{side}, streams {num_streams}", figures)


def compare_generation(bench: Bench) -> Iterator[Result]:
    """Answers a file of prompts with Llama 3.1 8B. The times include starting the engine."""
    model = prepare_model(bench, "llama-3.1-8b")
    num_prompts = 70 if bench.is_rehearsal else NUM_PROMPTS
    max_tokens = 4 if bench.is_rehearsal else MAX_TOKENS
    rows = ({"prompt": question} for question, _ in read_pairs(num_prompts))
    prompts = write_rows(bench.locate_output("prompts.jsonl"), rows)
    output = bench.locate_output("answers.jsonl")
    settings = [f"data={prompts}", f"max_tokens={max_tokens}", "temperature=0", f"output={output}"]
    ours = bench.run_raylm("generate", model, *settings, variables=_make_variables(bench, "raylm"))
    tokens = sum(json.loads(line)["completion_tokens"] for line in output.read_text().splitlines())
    yield Result("raylm", {"seconds": ours.seconds, "tokens": tokens})
    engine = json.dumps(_CPU_ENGINE if bench.is_rehearsal else {})
    plain = bench.run_module("plain_vllm", model, prompts, max_tokens, engine, variables=_make_variables(bench, "vllm"))
    yield Result("vLLM", {"seconds": plain.seconds, **plain.result, "raylm's speed": plain.seconds / ours.seconds})


def _ask(client: httpx.Client, messages: list[dict[str, str]]) -> str:
    request = {"model": NAME, "messages": messages, "temperature": 0, "max_tokens": 64}
    reply = client.post("/v1/chat/completions", json=request).raise_for_status().json()
    return reply["choices"][0]["message"]["content"]


def _measure_streams(port: int, load: Load) -> Figures:
    asyncio.run(asyncio.wait_for(send_load(port, load), 60))  # warms up the kernels for this batch size
    started = time.perf_counter()
    streams = asyncio.run(asyncio.wait_for(send_load(port, load), 60))
    return {
        "tokens/s": load.num_streams * load.num_tokens / (time.perf_counter() - started),
        "first token ms": 1000 * statistics.median(arrivals[0] for arrivals in streams if arrivals),
    }


@contextmanager
def _serve_with_raylm(bench: Bench, model: Path, *settings: str) -> Iterator[tuple[httpx.Client, float]]:
    port = free_port()
    with _serve(bench, "raylm", [RAYLM, "serve", model, f"name={NAME}", f"port={port}", *settings], port) as server:
        yield server


@contextmanager
def _serve_with_vllm(bench: Bench, model: Path) -> Iterator[tuple[httpx.Client, float]]:
    port = free_port()
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", model]
    command += ["--served-model-name", NAME, "--host", "127.0.0.1", "--port", port, "--disable-uvicorn-access-log"]
    if bench.is_rehearsal:
        command += ["--enforce-eager", "--kv-cache-memory-bytes", KV_CACHE_BYTES]
    with _serve(bench, "vllm", command, port) as server:
        yield server


@contextmanager
def _serve(bench: Bench, side: str, command: Command, port: int) -> Iterator[tuple[httpx.Client, float]]:
    """Runs a server during the block. Yields a client, and the seconds until it listed its model."""
    headers = {"Authorization": f"Bearer {KEY}"}
    with (
        bench.start(command, _make_variables(bench, side)) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60, trust_env=False) as client,
    ):
        while True:
            with suppress(httpx.TransportError):
                if client.get("/v1/models").is_success:
                    break
            bench.wait_for(process)
        try:
            yield client, time.time() - process.started
        except (AssertionError, OSError, httpx.HTTPError) as error:
            raise process.describe_failure(f"failed a request with {error!r}") from error


def _make_variables(bench: Bench, side: str) -> dict[str, str]:
    """Returns a side's environment. Like raylm, plain vLLM avoids the kernels that need a CUDA compiler."""
    variables = {"VLLM_API_KEY": KEY, "VLLM_CACHE_ROOT": str(bench.scratch / f"compiled-{side}")}
    if side == "raylm":
        return variables
    return variables | GPU_ENVIRONMENT | {"VLLM_NO_USAGE_STATS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
