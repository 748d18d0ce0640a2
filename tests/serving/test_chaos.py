"""Processes that are killed under load, and a model that loads slowly: errors of clients, and the recovery."""

import asyncio
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil
import pytest

from tests.conftest import command_line, is_running
from tests.ports import free_port
from tests.serving.request_table import completion
from tests.serving.servers import KEY, PLAIN, Running, running_server
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

HEADERS = {"authorization": f"Bearer {KEY}"}
SHORT = completion(max_tokens=4).body
LONG = completion(max_tokens=120, allowed_token_ids=list(range(30, 90))).body
TWO_REPLICAS = ["dtype=float32", "num_replicas=2", "num_cpus=1"]
LOAD_S = 75
"""Longer than the interval and the timeout of Serve's health check."""
# A vLLM plugin, found through its metadata as an installed one is: the process of the first engine starts late.
PLUGIN = f"""
import multiprocessing, pathlib, time

def wait():
    loaded = pathlib.Path(__file__).with_name("loaded")
    if multiprocessing.current_process().name.startswith("EngineCore") and not loaded.exists():
        time.sleep({LOAD_S})
        loaded.touch()
"""


def processes(server: Running, word: str) -> list[int]:
    below = psutil.Process(server.process.pid).children(recursive=True)
    return sorted(process.pid for process in below if word in command_line(process))


def is_healthy(server: Running) -> bool:
    try:
        return server.get("/health").status_code == 200
    except httpx.TransportError:  # the replica ended during the request
        return False


def answers(server: Running) -> bool:
    try:
        return server.get("/v1/completions", "POST", json=SHORT).status_code == 200
    except httpx.TransportError:
        return False


@dataclass
class SlowStart:
    """A server whose model has loaded for long. statuses: of /health until it had loaded, 0 for no response. engines:
    the ids of all engine processes during the start."""

    server: Running
    statuses: list[int]
    engines: set[int]


@pytest.fixture(scope="module")
def slow_start(served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlowStart]:
    folder = tmp_path_factory.mktemp("single")
    (folder / "slow_load.py").write_text(PLUGIN)
    metadata = folder / "slow_load-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: slow-load\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text("[vllm.general_plugins]\nslow = slow_load:wait\n")
    variables = {"PYTHONPATH": os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])}
    port = free_port()
    statuses: list[int] = []
    engines: set[int] = set()
    done = threading.Event()

    def all_engines() -> set[int]:
        below = psutil.Process().children(recursive=True)
        return {process.pid for process in below if "EngineCore" in command_line(process)}

    of_others = all_engines()

    def watch() -> None:
        while not done.wait(0.5):
            try:
                status = httpx.get(f"http://127.0.0.1:{port}/health", timeout=5, **PLAIN).status_code
            except httpx.TransportError:
                status = 0
            if not (folder / "loaded").exists():
                statuses.append(status)
            engines.update(all_engines() - of_others)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        with running_server(served_model_dir, folder, ["dtype=float32"], port=port, variables=variables) as server:
            done.set()
            watcher.join()
            assert (folder / "loaded").exists(), "the plugin has not run"
            yield SlowStart(server, statuses, engines)
    finally:
        done.set()


def test_a_model_that_loads_for_long_is_not_ready_and_starts_once(slow_start: SlowStart) -> None:
    assert set(slow_start.statuses) <= {0, 404, 503}  # 404: Serve knows no application yet
    assert len(slow_start.statuses) > 15
    assert len(slow_start.engines) == 1
    assert slow_start.server.get("/health").status_code == 200
    assert answers(slow_start.server)


def test_an_engine_that_is_killed_is_noticed_and_replaced(slow_start: SlowStart, server: Running) -> None:
    """After the kill, the health route no longer returns 200. Later responses come from the new
    replica. Another server on the machine must not answer, which could happen if both had Ray's default port for the
    fallback proxy."""
    single = slow_start.server
    assert server.get("/health").status_code == 200
    (engine,) = processes(single, "EngineCore")
    (replica,) = processes(single, "ray::ServeReplica")

    def ask() -> int:
        body = {**LONG, "max_tokens": 240, "n": 64, "temperature": 0.8}
        try:
            return single.get("/v1/completions", "POST", json=body).status_code
        except (httpx.NetworkError, httpx.RemoteProtocolError):  # not a timeout
            return 0

    with ThreadPoolExecutor(1) as threads:
        in_flight = threads.submit(ask)
        wait_until(lambda: single.metrics()["vllm:num_requests_running"], "the request runs")
        os.kill(engine, signal.SIGKILL)
        wait_until(lambda: not is_healthy(single), "the dead engine is noticed", timeout_s=30)
        wait_until(lambda: replica not in processes(single, "ray::ServeReplica"), "its replica ends", timeout_s=60)
        # For a load balancer, after two seconds. Other requests wait for the new replica.
        assert httpx.get(f"{single.url}/health", timeout=15, **PLAIN).status_code == 503
    status = in_flight.result()
    assert status == 0 or status >= 500  # the connection closes, or HAProxy responds; the openai client repeats both
    wait_until(lambda: answers(single), "a new engine answers")
    (new_engine,) = processes(single, "EngineCore")
    (new_replica,) = processes(single, "ray::ServeReplica")
    assert new_engine != engine
    assert new_replica != replica


def count_answering_replicas(server: Running) -> int:
    pages = [server.get("/metrics").text for _ in range(12)]
    return len({start for page in pages for start in re.findall(r"^process_start_time_seconds (\S+)", page, re.M)})


def test_two_replicas_lose_only_the_requests_of_a_killed_replica_or_engine(
    served_model_dir: Path, tmp_path: Path
) -> None:
    """A replica with a dead engine that responds to every request immediately with an error would look like the least
    busy one. With 16 concurrent requests, 85 of 200 failed for this reason."""
    with running_server(served_model_dir, tmp_path, TWO_REPLICAS) as server:
        for victim, max_failures in (("ray::ServeReplica", 16), ("EngineCore", 24)):
            wait_until(lambda: count_answering_replicas(server) == 2, "two replicas answer", interval_s=2)
            engines = [psutil.Process(engine) for engine in processes(server, "EngineCore")]
            begun, failed, ended_at = asyncio.run(load_and_kill(server, victim))
            assert len(begun) == 120
            assert 0 < len(failed) <= max_failures, (victim, failed)
            # In flight, or sent before HAProxy could see it.
            assert all(start < ended_at + 1 for start, _ in failed), (victim, ended_at, failed)
            assert all(reason for _, reason in failed)
            wait_until_replaced(server, engines)


def test_a_gateway_repeats_the_requests_of_a_dead_engine_with_the_other(served_model_dir: Path, tmp_path: Path) -> None:
    with running_server(served_model_dir, tmp_path, [*TWO_REPLICAS, "gateway=always"]) as server:
        engines = [psutil.Process(engine) for engine in processes(server, "EngineCore")]
        _, failed, _ = asyncio.run(load_and_kill(server, "EngineCore"))
        assert not failed
        wait_until_replaced(server, engines)


def wait_until_replaced(server: Running, engines: list[psutil.Process]) -> None:
    """Waits until one of two engines has ended, and another one has started."""
    assert len(engines) == 2
    wait_until(lambda: sum(map(is_running, engines)) == 1, "the engine has ended with its replica", timeout_s=60)
    wait_until(lambda: len(processes(server, "EngineCore")) == 2, "a second engine runs", interval_s=0.5)
    assert answers(server)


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
