"""Compares streaming through `raylm serve`, its gateway and vLLM's own server, with the same client and engine.

The tiny model needs almost no computation, so the front end is the limit. With SmolLM2-135M, the engine is. Each server
starts once, with the settings in serve_startup.py. They then take turns (rounds.py) while the others are suspended,
because even an idle Ray slows down a CPU engine. The last line of stdout is one JSON object.

    python benchmarks/serve_overhead.py [--models smollm2 tiny] [--rounds 3] [--ray-llm]

raylm adds a proxy and admission control in front of the engine, but sends fewer, longer chunks under load.
"""

import argparse
import asyncio
import json
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from signal import SIGCONT, SIGSTOP, SIGTERM, default_int_handler, signal

import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, Step, take_turns
from benchmarks.serve_startup import KEY, NAME, SMOLLM2, Server, launch_server
from tests.support.tiny_model import build_tiny_model

SETTLE_S = 1.5
"""Time for a resumed server to catch up on its timers."""


@dataclass(frozen=True)
class Load:
    """The simultaneous requests of one turn."""

    num_streams: int
    num_tokens: int


LOADS = {"smollm2": Load(16, 64), "tiny": Load(128, 256)}


def write_tiny_model(folder: Path) -> str:
    """Writes a one-layer Llama whose tokens are all visible text, as a real model's are."""
    from safetensors.torch import load_file, save_file

    build_tiny_model(
        folder,
        num_hidden_layers=1,
        num_attention_heads=1,
        num_key_value_heads=1,
        max_position_embeddings=1024,
        tie_word_embeddings=False,
    )
    weights = load_file(folder / "model.safetensors")
    weights["lm_head.weight"][:35] = 0  # tokens 35 to 60 are the capital letters
    weights["lm_head.weight"][61:] = 0
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    return str(folder)


async def time_stream(port: int, index: int, num_tokens: int) -> list[float]:
    """Returns the seconds until each chunk arrived. Uses a socket, because httpx takes more CPU than the server."""
    request = {
        "model": NAME,
        "messages": [{"role": "user", "content": f"Tell me story {index}."}],
        "max_tokens": num_tokens,
        "ignore_eos": True,
        "temperature": 0,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    body = json.dumps(request)
    started = time.perf_counter()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    response = bytearray()
    arrivals = []
    with closing(writer):
        writer.write(
            f"POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {KEY}\r\n"
            f"Connection: close\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        while data := await reader.read(2**16):
            response += data
            if b'"delta":{"content"' in data:
                arrivals.append(time.perf_counter() - started)
    assert b'"completion_tokens":%d' % num_tokens in response, response[-1000:]
    return arrivals


async def send_load(port: int, load: Load) -> list[list[float]]:
    async with asyncio.timeout(300):
        return await asyncio.gather(*(time_stream(port, index, load.num_tokens) for index in range(load.num_streams)))


def signal_server(server: Server, number: int) -> None:
    for process in server.list_processes():
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def read_gateway_cpu_s(server: Server) -> float:
    """Returns the CPU time of the gateway's replicas so far, or 0 if the server has none."""
    seconds = 0.0
    for process in server.list_processes():
        with suppress(psutil.NoSuchProcess):
            if "".join(process.cmdline()).startswith("ray::ServeReplica:raylm:gateway"):
                seconds += sum(process.cpu_times()[:2])
    return seconds


def measure_turn(server: Server, load: Load) -> Step:
    """Resumes a server, measures it and suspends it again."""
    signal_server(server, SIGCONT)
    time.sleep(SETTLE_S)
    gateway_s = read_gateway_cpu_s(server)
    started = time.perf_counter()
    streams = asyncio.run(send_load(server.port, load))
    seconds = time.perf_counter() - started
    signal_server(server, SIGSTOP)
    num_tokens = load.num_streams * load.num_tokens
    gaps_ms = [1000 * (later - earlier) for arrivals in streams for earlier, later in pairwise(arrivals)]
    figures = {
        "tokens/s": num_tokens / seconds,
        "median ms to the first token": 1000 * statistics.median(arrivals[0] for arrivals in streams),
        "median ms between chunks": statistics.median(gaps_ms),
        "p99 ms between chunks": statistics.quantiles(gaps_ms, n=100)[-1],
    }
    if gateway_s:
        figures["gateway's CPU µs per token"] = 1e6 * (read_gateway_cpu_s(server) - gateway_s) / num_tokens
    return figures


def compare_servers(
    launches: Mapping[str, AbstractContextManager[Server]], load: Load, num_rounds: int
) -> dict[str, list[Step]]:
    """Starts the servers, warms them up, and returns each one's turns."""
    with ExitStack() as stack:
        servers: dict[str, Server] = {}
        for name, launch in launches.items():
            for server in list(servers.values())[:-1]:  # with more than two starting on a small machine, Ray times out
                server.wait_until_ready()
            servers[name] = stack.enter_context(launch)
        for server in servers.values():
            server.wait_until_ready()
        for server in servers.values():
            asyncio.run(send_load(server.port, replace(load, num_tokens=8)))
        for server in servers.values():
            while "raylm.cli" in "".join(server.process.cmdline()) and server.process.cpu_percent(0.5) > 10:
                pass  # the command may still be importing, which mustn't count against its first turn
        for server in servers.values():
            stack.callback(signal_server, server, SIGCONT)
            signal_server(server, SIGSTOP)
        return take_turns({name: partial(measure_turn, server, load) for name, server in servers.items()}, num_rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", choices=LOADS, nargs="+", default=list(LOADS))
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--ray-llm", action="store_true", help="also measure ray.serve.llm")
    options = parser.parse_args()
    signal(SIGTERM, default_int_handler)  # so that no suspended server is left behind
    kinds = ["raylm", "vLLM", "ray.serve.llm"] if options.ray_llm else ["raylm", "vLLM"]
    rounds: dict[str, dict[str, list[float]]] = defaultdict(dict)
    with tempfile.TemporaryDirectory() as scratch:
        for model in options.models:
            folder = write_tiny_model(Path(scratch, "tiny")) if model == "tiny" else SMOLLM2
            launches = {kind: launch_server(kind, folder) for kind in kinds}
            if model == "tiny":
                launches["gateway"] = launch_server("raylm", folder, "gateway=always")
            load = LOADS[model]
            for name, turns in compare_servers(launches, load, options.rounds).items():
                for label in turns[0]:
                    rounds[f"{label}, {model}, {load.num_streams} streams"][name] = [turn[label] for turn in turns]
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
