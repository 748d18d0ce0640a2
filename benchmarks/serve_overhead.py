"""Compares `raylm serve` with vLLM's own server, with the same client and engine: speed, start and memory.

raylm's server has an API key and the access log, vLLM's has neither. Both compute in fp32. The servers take turns
(rounds.py). A turn starts a server, measures it and stops it, because an idle server would slow down the other one.
Completions are streamed. `--model tiny` has almost no computation, so it shows the largest overhead. `--ray-llm` adds
ray.serve.llm. The last line of stdout is one JSON object.

    python benchmarks/serve_overhead.py [--model smollm2|tiny] [--rounds 3] [--concurrencies 1 16 64] [--ray-llm]
"""

import argparse
import asyncio
import json
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path

import httpx
import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns
from raylm.config.serving import ServeConfig
from raylm.models.folder import resolve_model_folder
from raylm.serving.application import make_replica_environment
from raylm.utils.cores import count_cores
from tests.ports import free_port

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
KV_CACHE_BYTES = 2**30
ON_CPU = not Path("/dev/nvidia0").exists()
EAGER = ["--enforce-eager"] if ON_CPU else []  # as raylm's engine
KEY = "sk-benchmark"
NAME = "model"
IDLE_S = 3


@dataclass(frozen=True)
class Load:
    """What one measurement sends."""

    concurrency: int
    stream: bool
    requests: int
    max_tokens: int


@dataclass(frozen=True)
class Figures:
    """tokens_per_second: of all requests together. time_to_first_token_s: a median; to the answer unless streamed."""

    tokens_per_second: float
    time_to_first_token_s: float


async def measure(url: str, model: str, load: Load) -> Figures:
    """Sends the requests, `concurrency` at a time. Raises when one of them fails."""
    limits = httpx.Limits(max_connections=load.concurrency)
    waiting = asyncio.Semaphore(load.concurrency)
    first: list[float] = []

    async def ask(client: httpx.AsyncClient, index: int) -> None:
        body = {
            "model": model,
            "prompt": f"Question {index}: tell me about the history of Paris.",
            "max_tokens": load.max_tokens,
            "ignore_eos": True,
            "temperature": 0,
            "stream": load.stream,
        }
        async with waiting:
            started = time.perf_counter()
            async with client.stream("POST", f"{url}/v1/completions", json=body) as response:
                assert response.status_code == 200, await response.aread()
                arrivals = [time.perf_counter() async for _ in response.aiter_raw()]
                first.append(arrivals[0] - started)

    headers = {"Authorization": f"Bearer {KEY}"}
    async with httpx.AsyncClient(limits=limits, timeout=600, trust_env=False, headers=headers) as client:
        started = time.perf_counter()
        await asyncio.gather(*(ask(client, index) for index in range(load.requests)))
        seconds = time.perf_counter() - started
    return Figures(load.requests * load.max_tokens / seconds, statistics.median(first))


def tiny_model(folder: Path) -> str:
    """A 4-layer Llama of 4 million parameters with SmolLM2's tokenizer cut to its bytes: nothing but overhead."""
    import torch
    from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

    source = resolve_model_folder(SMOLLM2)
    tokenizer = AutoTokenizer.from_pretrained(source)
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=256,
        num_hidden_layers=4,
        num_attention_heads=2,
        num_key_value_heads=1,
        max_position_embeddings=2048,
        tie_word_embeddings=True,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@contextmanager
def running(command: Sequence[str], environment: Mapping[str, str], port: int) -> Iterator[psutil.Process]:
    """A server in a process of its own, from when it answers on the port; terminated at the end."""
    client = httpx.Client(trust_env=False, headers={"Authorization": f"Bearer {KEY}"})
    with client, tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, env=dict(environment))
        try:
            while not _answers(client, f"http://127.0.0.1:{port}"):
                if process.poll() is not None:
                    log.seek(0)
                    raise RuntimeError(f"the server ended with {process.returncode}\n{log.read()[-4000:]}")
                time.sleep(0.1)
            yield psutil.Process(process.pid)
        finally:
            process.terminate()
            process.wait(timeout=120)


def _answers(client: httpx.Client, url: str) -> bool:
    try:
        return client.get(f"{url}/v1/models").is_success
    except httpx.TransportError:
        return False


def config_of(name: str, folder: str) -> ServeConfig:
    return ServeConfig(
        model=folder,
        name=name,
        port=free_port(),
        dtype="float32",
        kv_cache_gib=KV_CACHE_BYTES / 2**30,
        max_model_len=1024,
    )


def run_ray_llm(folder: str, port: int) -> None:
    """ray.serve.llm with our engine's arguments and variables, until it is interrupted."""
    import ray
    from ray import serve
    from ray.serve.llm import LLMConfig, build_openai_app

    config = config_of(NAME, folder)
    ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False)
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    model = LLMConfig(
        model_loading_config={"model_id": NAME, "model_source": folder},
        engine_kwargs={
            "dtype": config.dtype,
            "enforce_eager": ON_CPU,
            "kv_cache_memory_bytes": KV_CACHE_BYTES,
            "max_model_len": config.max_model_len,
        },
        placement_group_config={"bundles": [{"CPU": 1}]},
        runtime_env={"env_vars": make_peer_environment(config)},
    )
    serve.run(build_openai_app({"llm_configs": [model]}), blocking=True)


def make_peer_environment(config: ServeConfig) -> dict[str, str]:
    """Returns the environment of a lone raylm replica, which uses every core if it has no GPU."""
    threads = {"OMP_NUM_THREADS": str(count_cores())} if ON_CPU else {}
    return make_replica_environment(config, on_cpu=ON_CPU) | threads


def build_command(server: str, config: ServeConfig) -> tuple[list[str], dict[str, str]]:
    """Returns the command and the variables of a server. All have the engine settings of raylm's replica."""
    if server == "raylm":
        command = [sys.executable, "-c", "from raylm.cli import main; main()", "serve", config.model]
        command += [
            f"{key}={getattr(config, key)}" for key in ("name", "port", "dtype", "kv_cache_gib", "max_model_len")
        ]
        return command, {"VLLM_API_KEY": KEY}
    if server == "ray.serve.llm":
        return [sys.executable, __file__, "--ray-llm-server", config.model, str(config.port)], {}
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", config.model]
    command += ["--served-model-name", NAME, "--dtype", config.dtype, *EAGER]
    command += ["--kv-cache-memory-bytes", str(KV_CACHE_BYTES), "--max-model-len", str(config.max_model_len)]
    command += ["--host", "127.0.0.1", "--port", str(config.port), "--disable-uvicorn-access-log"]
    return command, make_peer_environment(config)


def measure_server(server: str, folder: str, loads: Sequence[Load]) -> dict[str, float]:
    """Starts a server, measures it and stops it. Returns the measurements by their labels."""
    config = config_of(NAME, folder)
    command, variables = build_command(server, config)
    url = f"http://127.0.0.1:{config.port}"
    started = time.perf_counter()
    with running(command, os.environ | variables, config.port) as process:
        results = {"seconds to start": time.perf_counter() - started}
        asyncio.run(measure(url, NAME, Load(concurrency=4, stream=True, requests=4, max_tokens=4)))
        for load in loads:
            figures = asyncio.run(measure(url, NAME, load))
            suffix = f"{load.concurrency} at a time"
            results[f"tokens/s, {suffix}"] = figures.tokens_per_second
            results[f"seconds to the first token, {suffix}"] = figures.time_to_first_token_s
        return results | measure_idle(process)


def measure_idle(process: psutil.Process) -> dict[str, float]:
    """Returns the proportional memory of a process and its descendants, and the cores that they use."""
    before = {}
    for member in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            before[member] = sum(member.cpu_times()[:2])
    time.sleep(IDLE_S)
    cpu_s = 0.0
    memory_mib = 0.0
    for member, earlier_s in before.items():
        with suppress(psutil.NoSuchProcess):
            cpu_s += sum(member.cpu_times()[:2]) - earlier_s
    for member in before:  # after the times, because it is slow
        with suppress(psutil.NoSuchProcess):
            memory_mib += member.memory_full_info().pss / 2**20
    return {"MiB of all processes": memory_mib, "cores used without requests": cpu_s / IDLE_S}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=["smollm2", "tiny"], default="smollm2")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--concurrencies", type=int, nargs="+", default=[1, 16, 64])
    parser.add_argument("--waves", type=int, default=2, help="requests of a load, as a multiple of its concurrency")
    parser.add_argument("--max-tokens", type=int, default=32)
    parser.add_argument("--ray-llm", action="store_true", help="also measure ray.serve.llm")
    parser.add_argument("--ray-llm-server", nargs=2, metavar=("FOLDER", "PORT"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    if options.ray_llm_server:
        run_ray_llm(options.ray_llm_server[0], int(options.ray_llm_server[1]))
        return
    loads = [Load(count, True, count * options.waves, options.max_tokens) for count in options.concurrencies]
    servers = ["raylm", "vLLM", "ray.serve.llm"] if options.ray_llm else ["raylm", "vLLM"]
    with tempfile.TemporaryDirectory() as scratch:
        folder = tiny_model(Path(scratch) / "tiny") if options.model == "tiny" else resolve_model_folder(SMOLLM2)
        results = take_turns({name: partial(measure_server, name, folder, loads) for name in servers}, options.rounds)
    print(
        json.dumps({"rounds": {label: summarize_rounds(results, itemgetter(label)) for label in results["raylm"][0]}})
    )


if __name__ == "__main__":
    main()
