"""A replica and an engine are killed under load: what clients see, and how the server recovers."""

import asyncio
import os
import re
import signal
import time
from pathlib import Path

import httpx
import psutil
import pytest

from tests.serving.request_table import completion
from tests.serving.servers import KEY, Running, running_server
from tests.support.processes import command_line, is_running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

HEADERS = {"authorization": f"Bearer {KEY}"}
SHORT = completion(max_tokens=4).body
LONG = completion(max_tokens=120, allowed_token_ids=list(range(30, 90))).body
TWO_REPLICAS = ["dtype=float32", "num_replicas=2", "num_cpus=1"]


def processes(server: Running, word: str) -> list[int]:
    below = psutil.Process(server.process.pid).children(recursive=True)
    return sorted(process.pid for process in below if word in command_line(process))


def answers(server: Running) -> bool:
    try:
        return server.get("/v1/completions", "POST", json=SHORT).status_code == 200
    except httpx.TransportError:
        return False


def count_answering_replicas(server: Running) -> int:
    pages = [server.get("/metrics").text for _ in range(12)]
    return len({start for page in pages for start in re.findall(r"^process_start_time_seconds (\S+)", page, re.M)})


@pytest.mark.needs_vllm
def test_two_replicas_lose_only_the_requests_of_a_killed_replica_or_engine(
    served_model_dir: Path, tmp_path: Path
) -> None:
    """A replica with a dead engine that responds to every request immediately with an error would look like the least
    busy one. With 16 concurrent requests, 85 of 200 failed for this reason."""
    with running_server(served_model_dir, tmp_path, TWO_REPLICAS) as server:
        for victim, max_failures in (("EngineCore", 24), ("ray::ServeReplica", 16)):
            wait_until(lambda: count_answering_replicas(server) == 2, "two replicas answer", interval_s=2)
            engines = [psutil.Process(engine) for engine in processes(server, "EngineCore")]
            begun, failed, ended_at = asyncio.run(load_and_kill(server, victim))
            assert len(begun) == 120
            assert 0 < len(failed) <= max_failures, (victim, failed)
            # In flight, or sent before HAProxy could see it.
            assert all(start < ended_at + 1 for start, _ in failed), (victim, ended_at, failed)
            assert all(reason for _, reason in failed)
            wait_until_one_has_ended(engines)
            wait_until(lambda: answers(server), "the other replica answers")


def wait_until_one_has_ended(engines: list[psutil.Process]) -> None:
    assert len(engines) == 2
    wait_until(lambda: sum(map(is_running, engines)) == 1, "the engine has ended with its replica", timeout_s=60)


async def load_and_kill(server: Running, what: str) -> tuple[list[float], list[tuple[float, str]], float]:
    """Sends 120 requests, 16 at a time, and kills a process after 24. Returns the start times, the errors of
    failed requests, and the time at which a replica had ended."""
    begun: list[float] = []
    failed: list[tuple[float, str]] = []
    replicas = [psutil.Process(replica) for replica in processes(server, "ray::ServeReplica")]
    at_once = asyncio.Semaphore(16)

    async def ask(client: httpx.AsyncClient, number: int) -> None:
        async with at_once:
            started = time.monotonic()
            begun.append(started)
            if number == 24:
                os.kill(processes(server, what)[0], signal.SIGKILL)
            try:
                answer = await client.post(f"{server.url}/v1/completions", json={**LONG, "prompt": [40 + number % 50]})
                if answer.status_code != 200:
                    failed.append((started, f"{answer.status_code} {answer.text[:200]}"))
            except httpx.TransportError as error:
                failed.append((started, repr(error)))

    async def wait_for_end() -> float:
        while all(map(is_running, replicas)):
            await asyncio.sleep(0.05)
        return time.monotonic()

    ending = asyncio.create_task(wait_for_end())
    async with httpx.AsyncClient(headers=HEADERS, timeout=120, trust_env=False) as client:
        await asyncio.gather(*(ask(client, number) for number in range(120)))
    return begun, failed, await asyncio.wait_for(ending, 60)
