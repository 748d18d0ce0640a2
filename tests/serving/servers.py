"""Starts servers in separate processes, and sends requests to them."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import psutil
from openai import OpenAI

import raylm
from raylm.config.serving import ModelArgs
from raylm.serving.application import make_replica_environment
from tests.support.ports import free_port
from tests.support.processes import long_temp_dir
from tests.support.vllm_programs import VllmPrograms
from tests.support.waiting import wait_until

MODEL = "tiny-llama"
KEY = "s3cret-" + "k" * 24
# Arguments of vLLM's that the shared server has, in the form of our `engine` option.
ENGINE: dict[str, Any] = {
    "trust_request_chat_template": True,
    "enable_auto_tool_choice": True,
    "tool_call_parser": "hermes",
    "structured_outputs_config": {"backend": "xgrammar", "disable_any_whitespace": True},
}
PLAIN: dict[str, Any] = {"trust_env": False, "verify": False}
"""Options of httpx for URLs without TLS. Reading the certificates of a client takes as long as a request."""
PROGRAM = """
import logging
import sys
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.server import run_server

logging.basicConfig(format="%(message)s")
logging.getLogger("raylm").setLevel(logging.INFO)
with run_server(load_config(ServeConfig, {}, sys.argv[1:])) as server:
    print(server.proxy, server.url, flush=True)
    server.wait()
"""


@dataclass
class Running:
    """A server in a process of its own."""

    process: Any
    """Of `subprocess` or psutil."""
    url: str
    proxy: str
    ray_dir: Path
    log: Path

    def get(self, path: str, method: str = "GET", key: str | None = KEY, **options: Any) -> httpx.Response:
        headers = {"authorization": f"Bearer {key}"} if key else {}
        headers |= options.pop("headers", {})
        return httpx.request(method, self.url + path, headers=headers, timeout=60, **PLAIN, **options)

    def client(self, key: str = KEY) -> OpenAI:
        http = httpx.Client(timeout=60, **PLAIN)
        return OpenAI(base_url=f"{self.url}/v1", api_key=key, max_retries=0, http_client=http)

    def metrics(self) -> dict[str, float]:
        """Returns the samples of /metrics."""
        return read_metrics(self.get("/metrics").text)


def read_metrics(text: str) -> dict[str, float]:
    """Parses metrics of Prometheus: name -> sum over labels. Histograms have `NAME_count` and `NAME_sum`."""
    from prometheus_client.parser import text_string_to_metric_families

    totals: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            totals[sample.name] = totals.get(sample.name, 0.0) + sample.value
    return totals


def exported_metrics() -> list[Any]:
    """Prometheus samples of all processes on this node, from the agent of the Ray that this process is connected to."""
    import ray
    from prometheus_client.parser import text_string_to_metric_families
    from ray._private.authentication.http_token_authentication import get_auth_headers_if_auth_enabled

    [node] = ray.nodes()
    url = f"http://{node['NodeManagerAddress']}:{node['MetricsExportPort']}/metrics"
    text = httpx.get(url, headers=get_auth_headers_if_auth_enabled({}), timeout=60, **PLAIN).raise_for_status().text
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


@contextmanager
def running_server(
    model: Path,
    folder: Path,
    settings: Sequence[str] = (),
) -> Iterator[Running]:
    """Runs a server behind HAProxy, and stops it with ctrl-c. settings: additional ones, as KEY=VALUE."""
    (folder / "key").write_text(KEY + "\n")
    options = [
        f"model={model}",
        f"name={MODEL}",
        f"port={free_port()}",
        f"api_key_file={folder / 'key'}",
        "proxy=haproxy",
        "kv_cache_gib=0.1",
        *settings,
    ]
    log_file = folder / "log"
    with long_temp_dir() as ray_dir, log_file.open("w") as log:
        environment = os.environ | {"RAY_TMPDIR": str(ray_dir), "TMPDIR": str(ray_dir)}
        command = [sys.executable, "-c", PROGRAM, *options]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True, env=environment)
        try:
            assert process.stdout is not None
            words = process.stdout.readline().split()
            assert words, log_file.read_text()
            proxy, url = words
            yield Running(process, url=url, proxy=proxy, ray_dir=ray_dir, log=log_file)
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
                process.wait(timeout=120)


REPLICA = """
import asyncio
import sys
from pathlib import Path

import uvicorn

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.serving import ingress, replica
from raylm.serving.middleware.access_log import open_access_log
from raylm.serving.plan import plan_server


async def main():
    config = load_config(ServeConfig, {}, sys.argv[2:])
    plan = plan_server(config)
    ingress.open_replica_access_log = lambda: open_access_log(Path(sys.argv[1]))  # Serve has the folder
    own = replica.Replica.__new__(replica.Replica)
    await own.start(plan.models[0], plan.admission)
    app = await own.__serve_build_asgi_app__()
    await uvicorn.Server(uvicorn.Config(app, port=config.port, log_level="warning")).serve()


asyncio.run(main())
"""


@contextmanager
def replica_process(
    vllm: VllmPrograms, options: Sequence[str], folder: Path, *, port: int | None = None, **variables: str
) -> Iterator[Running]:
    """Runs a replica with these settings (KEY=VALUE) without Ray Serve, which starts in half of the time."""
    port = port or free_port()
    arguments = [str(folder / "access_raylm_engine_0.log"), f"port={port}", *options]
    variables = make_replica_environment(ModelArgs(model="m"), on_cpu=True) | variables
    with vllm.running(REPLICA, folder, arguments, variables) as pid:
        process = psutil.Process(pid)
        url = f"http://127.0.0.1:{port}"
        try:
            wait_until(lambda: _answers(url) or not process.is_running(), "the replica answers", interval_s=0.25)
            assert process.is_running(), (folder / "log").read_text()
            yield Running(process, url, proxy="", ray_dir=folder, log=folder / "log")
        finally:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGINT)


@contextmanager
def bare_server(arguments: Sequence[str], environment: dict[str, str], log_file: Path) -> Iterator[str]:
    """vLLM's own server with these arguments; yields its URL. Raises AssertionError with its log when it ends."""
    port = free_port()
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", *arguments]
    with log_file.open("w") as log:
        process = subprocess.Popen(
            [*command, "--host", "127.0.0.1", "--port", str(port), "--disable-uvicorn-access-log"],
            stdout=log,
            stderr=log,
            env=os.environ | environment,
        )
        try:
            url = f"http://127.0.0.1:{port}"
            wait_until(lambda: process.poll() is not None or _answers(url), "vLLM answers", interval_s=0.25)
            assert process.poll() is None, log_file.read_text()
            yield url
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(timeout=120)


def _answers(url: str) -> bool:
    try:
        return httpx.get(f"{url}/health", **PLAIN).status_code == 200
    except httpx.TransportError:
        return False


def score_server_and_run(url: str, run: Path, folder: Path, **settings: Any) -> tuple[float, float]:
    """Returns a server's loss and a run's, as docs/serving.md compares them. The results are written to `folder`."""
    rows = [
        {"prompt": "who are you?", "response": "the answer is yes."},
        {"prompt": "hello", "response": "hello world"},
    ]
    result = raylm.evaluate(
        url, against=run, data=rows, metrics="loss", sample_completions=0, output=folder / "evals", **settings
    )
    trained, served = (score.value for score in result.results[0].scores.values())
    return served, trained
