"""Simulates how much of a chat's prompt is already cached on the replica that gets it, with and without chat affinity.

OpenAI's client holds chats of eight turns with four Serve replicas behind raylm's HAProxy. The replicas only sleep.
Their requests are then replayed through unlimited prefix caches, with characters in place of tokens. A single replica
would find 94%. The last line of stdout is one JSON object.

    python benchmarks/chat_affinity.py [--rounds 3]
"""

import argparse
import asyncio
import json
import os
import random
import statistics
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from starlette.requests import Request

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds
from raylm.cluster.connection import connect_to_ray
from raylm.config.serving import ServeConfig
from raylm.serving.proxy import run_proxy
from tests.support.ports import free_port

NUM_REPLICAS = 4
NUM_CHATS = 64
NUM_TURNS = 8


@dataclass(frozen=True)
class Turn:
    """One request. `texts` has the prompt's messages, followed by the reply."""

    replica: str
    started_s: float
    ended_s: float
    texts: tuple[str, ...]


async def answer(request: Request) -> dict[str, str]:
    await request.body()
    await asyncio.sleep(random.uniform(0.2, 0.8))
    return {"id": str(os.getpid())}


async def hold_chats(url: str, seed: int) -> list[Turn]:
    """Returns the turns of all chats, in the order they ended."""
    from openai import AsyncOpenAI, DefaultAsyncHttpxClient

    generator = random.Random(seed)
    turns = []

    async def chat(client: AsyncOpenAI) -> None:
        messages = [{"role": "system", "content": "s" * 800}]
        for _ in range(NUM_TURNS):
            await asyncio.sleep(generator.uniform(0, 0.2))
            messages.append({"role": "user", "content": generator.randbytes(200).hex()})
            started_s = time.monotonic()
            reply = await client.chat.completions.create(model="model", messages=messages)
            messages.append({"role": "assistant", "content": generator.randbytes(600).hex()})
            turns.append(Turn(reply.id, started_s, time.monotonic(), tuple(message["content"] for message in messages)))

    http = DefaultAsyncHttpxClient(trust_env=False)
    async with AsyncOpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0, http_client=http) as client:
        await asyncio.gather(*(chat(client) for _ in range(NUM_CHATS)))
    assert len({turn.replica for turn in turns}) == NUM_REPLICAS
    return turns


def compute_cached_percent(turns: Sequence[Turn]) -> float:
    caches: dict[str, set[tuple[str, ...]]] = defaultdict(set)
    num_cached = 0
    for turn in turns:
        prefixes = [turn.texts[: end + 1] for end in range(len(turn.texts))]
        num_cached += sum(len(prefix[-1]) for prefix in prefixes[:-1] if prefix in caches[turn.replica])
        caches[turn.replica].update(prefixes)
    return 100 * num_cached / sum(len(text) for turn in turns for text in turn.texts[:-1])


def compute_imbalance(turns: Sequence[Turn]) -> float:
    """Returns the busiest replica's load divided by the mean load, as the median over all arrivals."""
    ratios = []
    for arrival in turns:
        loads = Counter(turn.replica for turn in turns if turn.started_s <= arrival.started_s < turn.ended_s)
        ratios.append(max(loads.values()) * NUM_REPLICAS / loads.total())
    return statistics.median(ratios)


def simulate(num_rounds: int, *, chat_affinity: bool) -> list[list[Turn]]:
    """Starts Serve, and returns each round's turns."""
    from ray import serve

    replicas = serve.deployment(
        answer, num_replicas=NUM_REPLICAS, max_ongoing_requests=1000, ray_actor_options={"num_cpus": 0}
    )
    with run_proxy(ServeConfig(model="model", port=free_port(), proxy="haproxy", chat_affinity=chat_affinity)) as proxy:
        serve.run(replicas.bind(), name="chats", logging_config={"enable_access_log": False})
        try:
            time.sleep(2)  # until HAProxy has every replica
            return [asyncio.run(hold_chats(proxy.url, seed)) for seed in range(num_rounds)]
        finally:
            serve.delete("chats")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    num_rounds = parser.parse_args().rounds
    with connect_to_ray(None):
        results = {
            "chat affinity": simulate(num_rounds, chat_affinity=True),
            "least busy replica": simulate(num_rounds, chat_affinity=False),
        }
    rounds = {
        f"% of the prompt found in cache, {NUM_CHATS} chats": summarize_rounds(results, compute_cached_percent),
        "busiest replica's load / mean load": summarize_rounds(results, compute_imbalance),
    }
    print(json.dumps({"rounds": rounds}))


if __name__ == "__main__":
    main()
