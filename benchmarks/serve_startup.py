"""Compares the startup time, memory and idle load of `raylm serve` and vLLM's own server, with SmolLM2-135M.

raylm's server has an API key and the access log, vLLM's has neither. Both compute in fp32. The servers take turns
(rounds.py). `--ray-llm` adds ray.serve.llm. The last line of stdout is one JSON object.

    python benchmarks/serve_startup.py [--rounds 3] [--ray-llm]
"""

import argparse
import json
import logging
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path

import httpx
import psutil

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, ROOT, summarize_rounds, take_turns
from raylm.cluster.ray_internals import skip_cloud_detection
from raylm.config.serving import ServeConfig
from raylm.serving.application import make_replica_environment
from raylm.utils.cores import count_cores
from tests.support.ports import free_port

SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
KV_CACHE_BYTES = 2**30
ON_CPU = not Path("/dev/nvidia0").exists()
EAGER = ["--enforce-eager"] if ON_CPU else []  # as raylm's engine
GPU_SHARE = 0.2  # serve_overhead.py keeps several servers on one GPU
KEY = "sk-benchmark"
NAME = "model"
IDLE_S = 3


@dataclass(frozen=True)
class Server:
    """A server's main process, port and log file."""

    process: psutil.Popen
    port: int
    log: Path

    def wait_until_ready(self) -> None:
        """Waits until the server lists its model. Raises RuntimeError with the log if it exits first."""
        with httpx.Client(trust_env=False, headers={"Authorization": f"Bearer {KEY}"}) as client:
            while not _answers(client, f"http://127.0.0.1:{self.port}"):
                if self.process.poll() is not None:
                    raise RuntimeError(f"the server has exited:\n{self.log.read_text()[-4000:]}")
                time.sleep(0.1)

    def list_processes(self) -> list[psutil.Process]:
        return [self.process, *self.process.children(recursive=True)]


@contextmanager
def launch_server(kind: str, folder: str, *settings: str) -> Iterator[Server]:
    """Starts a server without waiting for it, and stops it at the end."""
    config = config_of(NAME, folder)
    command, variables = build_command(kind, config)
    environment = os.environ | variables | {"PYTHONPATH": str(ROOT)}
    with tempfile.NamedTemporaryFile() as log:
        process = psutil.Popen([*command, *settings], stdout=log, stderr=log, env=environment, cwd=ROOT)
        try:
            yield Server(process, config.port, Path(log.name))
        finally:
            with suppress(psutil.NoSuchProcess):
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
    with skip_cloud_detection():
        ray.init(num_cpus=4, include_dashboard=False, log_to_driver=False)
    serve.start(http_options={"host": "127.0.0.1", "port": port})
    model = LLMConfig(
        model_loading_config={"model_id": NAME, "model_source": folder},
        engine_kwargs={
            "dtype": config.dtype,
            "enforce_eager": ON_CPU,
            "gpu_memory_utilization": GPU_SHARE,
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
        command += [] if ON_CPU else [f"engine.gpu_memory_utilization={GPU_SHARE}"]
        return command, {"VLLM_API_KEY": KEY}
    if server == "ray.serve.llm":
        return [sys.executable, __file__, "--ray-llm-server", config.model, str(config.port)], {}
    command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", config.model]
    command += ["--served-model-name", NAME, "--dtype", config.dtype, *EAGER]
    command += ["--kv-cache-memory-bytes", str(KV_CACHE_BYTES), "--max-model-len", str(config.max_model_len)]
    command += ["--host", "127.0.0.1", "--port", str(config.port), "--disable-uvicorn-access-log"]
    command += [] if ON_CPU else ["--gpu-memory-utilization", str(GPU_SHARE)]
    return command, make_peer_environment(config)


def measure_server(kind: str, folder: str) -> dict[str, float]:
    """Starts a server, measures it and stops it. Returns the measurements by their labels."""
    started = time.perf_counter()
    with launch_server(kind, folder) as server:
        server.wait_until_ready()
        seconds = time.perf_counter() - started
        time.sleep(IDLE_S)  # lets the command finish starting
        return {"seconds to start": seconds, **measure_idle(server.process)}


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
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--ray-llm", action="store_true", help="also measure ray.serve.llm")
    parser.add_argument("--ray-llm-server", nargs=2, metavar=("FOLDER", "PORT"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.basicConfig(level=logging.WARNING)
    if options.ray_llm_server:
        run_ray_llm(options.ray_llm_server[0], int(options.ray_llm_server[1]))
        return
    servers = ["raylm", "vLLM", "ray.serve.llm"] if options.ray_llm else ["raylm", "vLLM"]
    folder = SMOLLM2
    results = take_turns({name: partial(measure_server, name, folder) for name in servers}, options.rounds)
    print(
        json.dumps({"rounds": {label: summarize_rounds(results, itemgetter(label)) for label in results["raylm"][0]}})
    )


if __name__ == "__main__":
    main()
