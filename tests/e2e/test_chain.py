"""From data to server with the real components, by the commands that a user types. The only test of `make test` that
starts Ray or vLLM. `make test-gpu` runs it on the GPUs, followed by one step of GRPO."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest
import ray
import torch
import yaml
from openai import OpenAI

from raylm.runs.metrics import read_events, read_metrics
from tests.support.ports import free_port
from tests.support.processes import command_line, is_running, make_environment_with_gpus
from tests.support.settings import PLAIN_FULL
from tests.support.suites import skip_without_vllm
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

RAYLM = str(Path(sys.executable).with_name("raylm"))
COMPLETIONS = {"who are you?": "the answer is yes.", "hello": "hello world"}
SYSTEM = "hello world"
NUM_ROWS = 600
SECRET = "planted-secret"
LEAK = """
import logging
import os
from raylm.training.callbacks import Callback

class Leak(Callback):
    def before_step(self, run):
        logging.getLogger("ray.train").debug("token %s", os.environ["HF_TOKEN"])
"""


def write_training(folder: Path) -> Path:
    """Writes a model, a dataset of three windows that Ray Data tokenizes, and the configuration, whose path is
    returned."""
    rows = [
        {"messages": [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]}
        for prompt, completion in COMPLETIONS.items()
    ]
    data = folder / "data.jsonl"
    data.write_text("".join(json.dumps(rows[number % len(rows)]) + "\n" for number in range(NUM_ROWS)))
    config = {
        **PLAIN_FULL,
        "model": {"path": str(build_tiny_model(folder / "model", hidden_size=128, max_position_embeddings=384))},
        "data": {"train": str(data), "system": SYSTEM, "max_seq_len": 384, "piece_bytes": 4096, "window_bytes": 27_000},
        "run": {"output": str(folder / "run")},
        "training": {"strategy": "deepspeed", "max_steps": 40, "global_batch_size": 20, "precision": "fp32"},
        "deepspeed": {"stage": 3},
        "optimizer": {"learning_rate": 5e-3},
        "cluster": {"cpus_per_worker": 1},
    }
    (folder / "train.yaml").write_text(yaml.safe_dump(config, sort_keys=False))
    return folder / "train.yaml"


def complete(client: OpenAI, prompt: str) -> tuple[str | None, str]:
    """Returns the greedy completion of a prompt, and why it ended."""
    messages: list[Any] = [{"role": "user", "content": prompt}]
    response = client.chat.completions.create(model="tuned", messages=messages, temperature=0, max_tokens=16)
    return response.choices[0].message.content, response.choices[0].finish_reason


def encode_prompt(client: OpenAI, **contents: str) -> list[int]:
    """Returns the token ids that the server renders for one message per role."""
    messages: list[Any] = [{"role": role, "content": content} for role, content in contents.items()]
    options = {"return_token_ids": True}
    response = client.chat.completions.create(model="tuned", messages=messages, max_tokens=1, extra_body=options)
    return list(response.model_dump()["prompt_token_ids"])


def find_in_ray_logs(ray_dir: Path, text: str) -> list[Path]:
    """Returns the log files that contain a text."""
    paths = ray_dir.glob("ray/session_2*/logs/**/*")
    return [path for path in paths if path.is_file() and text.encode() in path.read_bytes()]


def train(file: Path, *settings: str) -> dict[str, Any]:
    """Runs `raylm train` and returns its result."""
    done = subprocess.run([RAYLM, "train", str(file), *settings, "--json"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.timeout(900)
@pytest.mark.parametrize("use_gpu", [False, pytest.param(True, marks=pytest.mark.gpu)], ids=["cpu", "gpu"])
def test_a_server_generates_what_zero_3_has_trained(
    use_gpu: bool, tmp_path: Path, ray_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model begins with random weights, so only the exported ones can give these completions. The server always
    uses a GPU if there is one, because vLLM's CUDA build can't run on a CPU."""
    num_workers = 1 if use_gpu and torch.cuda.device_count() < 2 else 2
    monkeypatch.setenv("RAYLM_LOG_LEVEL", "debug")
    monkeypatch.setenv("HF_TOKEN", SECRET)
    (tmp_path / "leak.py").write_text(LEAK)
    settings = [f"cluster.use_gpu={use_gpu}", f"cluster.num_workers={num_workers}"]
    result = train(write_training(tmp_path), *settings, f"training.callbacks=[{tmp_path}/leak.py:Leak]")
    assert '"debug": "attention: ' in (tmp_path / "run/events.jsonl").read_text()
    assert find_in_ray_logs(ray_dir, "DEBUG running tokenize_piece")
    assert find_in_ray_logs(ray_dir, "token ***")
    assert (result["steps"], result["data"]["num_windows"], result["data"]["used"]) == (40, 3, NUM_ROWS)
    assert any(
        "MapBatches(tokenize_piece)" in log.read_text() for log in ray_dir.glob("ray/session_2*/logs/ray-data/*.log")
    )
    assert {event["workers"] for event in read_events(tmp_path / "run") if "workers" in event} == {num_workers}
    assert "<tr><th>strategy</th><td>deepspeed" in Path(result["report"]).read_text()

    skip_without_vllm()
    port = free_port()
    log = tmp_path / "serve.log"
    command = [RAYLM, "serve", result["export_dir"], "name=tuned", f"port={port}", "kv_cache_gib=0.1", "dtype=float32"]
    with log.open("w") as output:
        server = subprocess.Popen(command, stdout=output, stderr=output, env=make_environment_with_gpus())
    try:
        wait_until(lambda: "is served at" in log.read_text() or server.poll() is not None, "it serves", timeout_s=600)
        assert server.poll() is None, log.read_text()
        assert "tuned: context length 384 tokens" in log.read_text()
        http = httpx.Client(trust_env=False, timeout=120)
        with OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0, http_client=http) as client:
            for prompt, completion in COMPLETIONS.items():
                assert complete(client, prompt) == (completion, "stop")
            default = encode_prompt(client, user="hello")
            assert default == encode_prompt(client, system=SYSTEM, user="hello")
            own = encode_prompt(client, system="hello", user="hello")
            assert len(own) < len(default)
            assert own == encode_prompt(client, developer="hello", user="hello")
        processes = psutil.Process(server.pid).children(recursive=True)
        raylet = f"{Path(ray.__file__).parent}/core/src/ray/raylet/raylet"  # commands must use the Ray under test
        for name in (raylet, "ray::ServeReplica", "VLLM::EngineCore"):
            assert any(name in command_line(process) for process in processes), name
    finally:
        server.send_signal(signal.SIGINT)
        server.wait(timeout=300)
    assert not [command_line(process) for process in processes if is_running(process)]
    assert find_in_ray_logs(ray_dir, "starting an engine for")
    assert not find_in_ray_logs(ray_dir, SECRET)
    assert SECRET not in log.read_text()


def reward_length(completions: list[str], **_: Any) -> list[float]:
    return [float(len(completion)) for completion in completions]


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "use_gpu",
    [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.gpu)],
    ids=["cpu", "gpu"],
)
@pytest.mark.needs_vllm
def test_an_engine_samples_from_the_adapter_that_grpo_trains(use_gpu: bool, tmp_path: Path, ray_dir: Path) -> None:
    """With one GPU, the worker and the engine share it. The CPU case keeps this test working for the first GPU."""
    prompts = tmp_path / "prompts.jsonl"
    prompts.write_text("".join(json.dumps({"prompt": prompt}) + "\n" for prompt in COMPLETIONS))
    config = {
        **PLAIN_FULL,
        "model": {"path": str(build_tiny_model(tmp_path / "model", hidden_size=128))},
        "data": {"train": str(prompts), "max_seq_len": 128},
        "run": {"output": str(tmp_path / "run")},
        "objective": {"name": "grpo"},
        "rollout": {"rewards": [f"{__file__}:reward_length"], "num_generations": 4, "max_tokens": 8},
        "training": {"method": "lora", "max_steps": 2, "global_batch_size": 2},
        "optimizer": {"learning_rate": 1e-2},
        "cluster": {"use_gpu": use_gpu},
    }
    (tmp_path / "grpo.yaml").write_text(yaml.safe_dump(config, sort_keys=False))
    assert train(tmp_path / "grpo.yaml")["steps"] == 2
    steps = [line for line in read_metrics(tmp_path / "run") if "train/grad_norm" in line]
    assert steps[0]["train/grad_norm"] > 0
    assert steps[1]["train/sampling_logp_difference"] < 0.02  # these rollouts come from the trained adapter
