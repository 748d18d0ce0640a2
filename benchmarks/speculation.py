"""Compares serving with and without speculative decoding: tokens/s, accepted tokens and equal answers.

    python benchmarks/speculation.py --prompts FILE [--config serve/speculative.yaml] [--concurrencies 1 4 8]

Both servers get the config's settings and the same chats, and decode greedily. No chat is sent twice, and the times
include reading the prompts. One server runs all its rounds before the other starts, because two might not fit in
memory. The last line of stdout is one JSON object.
"""

import argparse
import json
import os
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from pathlib import Path
from typing import Any

import httpx
import yaml
from prometheus_client.parser import text_string_to_metric_families

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds
from raylm.serving.proxy import find_free_ports

Chat = list[dict[str, Any]]
Rounds = dict[int, list[list[Chat]]]
"""Each round's chats, by the number of requests at once."""

MIN_CHATS_PER_ROUND = 2
WARM_UP: Chat = [{"role": "user", "content": "Hello!"}]
COUNTER_PREFIX = "vllm:spec_decode_num_"
LIMITS = httpx.Limits(max_keepalive_connections=0)
"""Allows any number of connections, and reuses none that the server might be closing."""


@dataclass(frozen=True)
class Turn:
    """One round on one server. counts: how much vLLM's speculation counters grew."""

    tokens_per_second: float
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


def plan_rounds(chats: list[Chat], concurrencies: list[int], num_rounds: int) -> Rounds:
    """Gives each round its own chats, so that none is in the prefix cache. Exits if there are too few."""
    sizes = {concurrency: max(concurrency, MIN_CHATS_PER_ROUND) for concurrency in concurrencies}
    num_needed = num_rounds * sum(sizes.values())
    if len(chats) < num_needed:
        raise SystemExit(f"--prompts has {len(chats)} rows, but needs {num_needed}. Add rows, or lower --rounds.")
    unused = iter(chats)
    return {concurrency: [list(islice(unused, size)) for _ in range(num_rounds)] for concurrency, size in sizes.items()}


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
    started = time.perf_counter()
    with ThreadPoolExecutor(concurrency) as threads:
        replies = list(threads.map(ask, chats))
    seconds = time.perf_counter() - started
    num_tokens = sum(reply["usage"]["completion_tokens"] for reply in replies)
    print(f"{concurrency} at once: {num_tokens} tokens in {seconds:.1f} s", flush=True)
    answers = [reply["choices"][0]["message"]["content"] for reply in replies]
    return Turn(num_tokens / seconds, answers, read_counters(client) - before)


def measure_server(settings: dict[str, Any], rounds: Rounds, max_tokens: int) -> dict[int, list[Turn]]:
    """Starts a server, warms it up, and returns its turns by concurrency."""
    (port,) = find_free_ports(1)
    with (
        raylm.serve(settings, port=port) as server,
        httpx.Client(base_url=server.url, timeout=600, trust_env=False, limits=LIMITS) as client,
    ):
        if key := os.environ.get("VLLM_API_KEY"):
            client.headers["Authorization"] = f"Bearer {key}"
        measure_turn(client, server.model, [WARM_UP] * max(rounds), max(rounds), max_tokens=6)
        return {
            concurrency: [measure_turn(client, server.model, chats, concurrency, max_tokens) for chats in batches]
            for concurrency, batches in rounds.items()
        }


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
        row["tokens per pass"] = 1 + counts["accepted_tokens_total"] / counts["drafts_total"]
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--prompts", type=Path, required=True, help="JSON or JSON Lines with `prompt` or `messages`")
    parser.add_argument("--config", type=Path, default=ROOT / "serve/speculative.yaml", help="a Ray Serve config")
    parser.add_argument("--concurrencies", nargs="+", type=int, default=[1, 4, 8])
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--max-tokens", type=int, default=256)
    options = parser.parse_args()
    settings = yaml.safe_load(options.config.read_text())["applications"][0]["args"]
    if not settings.get("speculation"):
        parser.error(f"{options.config} has nothing to compare. Add `speculation` to its `args`.")
    rounds = plan_rounds(read_chats(options.prompts), options.concurrencies, options.rounds)
    speculative = measure_server(settings, rounds, options.max_tokens)
    plain = measure_server(settings | {"speculation": None}, rounds, options.max_tokens)
    speeds = {}
    details = {}
    for concurrency in rounds:
        sides = {"speculation": speculative[concurrency], "plain serving": plain[concurrency]}
        speeds[f"tokens/s, {concurrency} at once"] = summarize_rounds(sides, attrgetter("tokens_per_second"))
        details[f"{concurrency} at once"] = compare_turns(speculative[concurrency], plain[concurrency])
    print(json.dumps({"rounds": speeds, **details}))


if __name__ == "__main__":
    main()
