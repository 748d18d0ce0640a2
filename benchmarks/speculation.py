"""Compares serving with and without speculative decoding: tokens/s, accepted tokens and equal answers.

    python benchmarks/speculation.py --prompts FILE [--config serve/speculative.yaml] [--concurrencies 1 4 8]

Both servers get the config's settings and the same chats, and decode greedily. No chat is sent twice, and the times
include reading the prompts. `--warm-up` chats come first and aren't timed, which gives suffix decoding something to
remember. One server runs all its rounds before the other starts, because two might not fit in memory. The last line of
stdout is one JSON object.
"""

import argparse
import json
import os
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any

import httpx
import psutil
import yaml
from prometheus_client.parser import text_string_to_metric_families

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds
from raylm.serving.proxy import find_free_ports

Chat = list[dict[str, Any]]

PLAIN = "plain serving"
GREETING: Chat = [{"role": "user", "content": "Hello!"}]
COUNTER_PREFIX = "vllm:spec_decode_num_"
LIMITS = httpx.Limits(max_keepalive_connections=0)
"""Allows any number of connections, and reuses none that the server might be closing."""


@dataclass(frozen=True)
class Workload:
    """What each server is asked. rounds: each round's chats, by the number of requests at once."""

    warm_up: list[Chat]
    rounds: dict[int, list[list[Chat]]]
    max_tokens: int


@dataclass(frozen=True)
class Turn:
    """One round on one server. counts: how much vLLM's speculation counters grew."""

    tokens_per_second: float
    cpu_ms_per_token: float
    answers: list[str]
    counts: Counter[str]


def read_chats(file: Path) -> list[Chat]:
    """Reads rows with `messages`, `prompt` or Alpaca's columns, leaving out their final replies."""
    content = file.read_bytes()
    rows = json.loads(content) if file.suffix == ".json" else map(json.loads, filter(None, content.splitlines()))
    chats = []
    for row in rows:
        prompt = row.get("messages") or row.get("prompt") or f"{row['instruction']}\n{row.get('input', '')}".strip()
        chat = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
        chats.append(chat[:-1] if chat[-1]["role"] == "assistant" else chat)
    return chats


def plan_workload(chats: list[Chat], options: argparse.Namespace) -> Workload:
    """Gives each round its own chats, so that none is in the prefix cache. Exits if there are too few."""
    sizes = {concurrency: max(concurrency, options.round_size) for concurrency in options.concurrencies}
    num_needed = options.warm_up + options.rounds * sum(sizes.values())
    if len(chats) < num_needed:
        raise SystemExit(f"There are {len(chats)} prompts, but it needs {num_needed}. Add rows, or lower --rounds.")
    unused = iter(chats)
    warm_up = list(islice(unused, options.warm_up))
    rounds = {key: [list(islice(unused, size)) for _ in range(options.rounds)] for key, size in sizes.items()}
    return Workload(warm_up, rounds, options.max_tokens)


def read_cpu_seconds() -> float:
    """Returns the CPU time of the server's processes so far, if this process has started Ray."""
    seconds = 0.0
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


def read_counters(client: httpx.Client) -> Counter[str]:
    """Returns vLLM's speculation counters, by their names without the prefix."""
    counts = Counter[str]()
    for family in text_string_to_metric_families(client.get("/metrics").raise_for_status().text):
        for sample in family.samples:
            if sample.name.startswith(COUNTER_PREFIX):
                counts[sample.name.removeprefix(COUNTER_PREFIX)] += int(sample.value)
    return counts


def measure_turn(client: httpx.Client, model: str, chats: list[Chat], concurrency: int, max_tokens: int) -> Turn:
    """Sends the chats to an idle server, `concurrency` at a time."""

    def ask(chat: Chat) -> dict[str, Any]:
        request = {"model": model, "messages": chat, "max_tokens": max_tokens, "temperature": 0}
        return client.post("/v1/chat/completions", json=request).raise_for_status().json()

    before = read_counters(client)
    cpu_before = read_cpu_seconds()
    started = time.perf_counter()
    with ThreadPoolExecutor(concurrency) as threads:
        replies = list(threads.map(ask, chats))
    seconds = time.perf_counter() - started
    cpu_seconds = read_cpu_seconds() - cpu_before
    num_tokens = sum(reply["usage"]["completion_tokens"] for reply in replies)
    print(f"{concurrency} at once: {num_tokens} tokens in {seconds:.1f} s", flush=True)
    answers = [reply["choices"][0]["message"]["content"] for reply in replies]
    return Turn(num_tokens / seconds, 1000 * cpu_seconds / num_tokens, answers, read_counters(client) - before)


def measure_server(settings: dict[str, Any], workload: Workload) -> dict[int, list[Turn]]:
    """Starts a server, warms it up, and returns its turns by concurrency."""
    (port,) = find_free_ports(1)
    with (
        raylm.serve(settings, port=port) as server,
        httpx.Client(base_url=server.url, timeout=600, trust_env=False, limits=LIMITS) as client,
    ):
        if key := os.environ.get("VLLM_API_KEY"):
            client.headers["Authorization"] = f"Bearer {key}"
        most = max(workload.rounds)
        measure_turn(client, server.model, [GREETING] * most, most, max_tokens=6)
        ask = partial(measure_turn, client, server.model, max_tokens=workload.max_tokens)
        if workload.warm_up:
            ask(workload.warm_up, most)
        return {key: [ask(chats, key) for chats in batches] for key, batches in workload.rounds.items()}


def compare_servers(settings: dict[str, Any], speculations: dict[str, Any], workload: Workload) -> dict[str, Any]:
    """Returns the result for the named kinds of speculation, and for plain serving."""
    servers = {
        name: measure_server(settings | {"speculation": speculation}, workload)
        for name, speculation in (speculations | {PLAIN: None}).items()
    }
    quantities = {}
    details = {}
    for concurrency in workload.rounds:
        load = f"{concurrency} at once"
        sides = {name: turns[concurrency] for name, turns in servers.items()}
        quantities[f"tokens/s, {load}"] = summarize_rounds(sides, attrgetter("tokens_per_second"))
        quantities[f"CPU ms/token, {load}"] = summarize_rounds(sides, attrgetter("cpu_ms_per_token"))
        details |= {f"{name}, {load}": compare_turns(sides[name], sides[PLAIN]) for name in speculations}
    return {"rounds": quantities, **details}


def compare_turns(speculative: list[Turn], plain: list[Turn]) -> dict[str, object]:
    """Returns how many answers are equal and, if any tokens were drafted, how many were accepted."""
    equal = [
        answer == expected
        for ours, theirs in zip(speculative, plain, strict=True)
        for answer, expected in zip(ours.answers, theirs.answers, strict=True)
    ]
    row: dict[str, object] = {"equal answers": f"{sum(equal)} of {len(equal)}"}
    counts = sum((turn.counts for turn in speculative), Counter[str]())
    if counts["draft_tokens_total"]:
        row["acceptance rate"] = counts["accepted_tokens_total"] / counts["draft_tokens_total"]
        row["mean acceptance length"] = 1 + counts["accepted_tokens_total"] / counts["drafts_total"]
    return row


def add_workload_options(parser: argparse.ArgumentParser) -> None:
    """Adds the options for `plan_workload`."""
    parser.add_argument("--concurrencies", nargs="+", type=int, default=[1, 4, 8])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--round-size", type=int, default=2, help="chats per round, unless more run at once")
    parser.add_argument("--warm-up", type=int, default=0, help="chats before the first round")
    parser.add_argument("--max-tokens", type=int, default=256)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--prompts", type=Path, required=True, help="JSON or JSON Lines with `prompt` or `messages`")
    parser.add_argument("--config", type=Path, default=ROOT / "serve/speculative.yaml", help="a Ray Serve config")
    add_workload_options(parser)
    options = parser.parse_args()
    settings = yaml.safe_load(options.config.read_text())["applications"][0]["args"]
    if not settings.get("speculation"):
        parser.error(f"{options.config} has nothing to compare. Add `speculation` to its `args`.")
    workload = plan_workload(read_chats(options.prompts), options)
    print(json.dumps(compare_servers(settings, {"speculation": settings["speculation"]}, workload)))


if __name__ == "__main__":
    main()
