"""The whole design on one cluster, by the commands that a user types: Ray Data, ZeRO-3 on Ray Train, a Ray Tune sweep,
and vLLM with speculative decoding on Ray Serve. Every loss is compared with a plain PyTorch loop.

These are the only tests in `make test` that start Ray or vLLM. The slow suite repeats them without a cluster, where
each command starts its own Ray. `make test-gpu` does that on the GPUs, followed by two steps of GRPO.
"""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import psutil
import pytest
import ray
import torch
import yaml
from openai import OpenAI
from transformers import AutoModelForCausalLM, AutoTokenizer

from raylm.runs.events import read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import get_row_numbers, read_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.tuning.trials import read_trials
from tests.serving import servers
from tests.support.ports import free_port
from tests.support.processes import command_line, has_cuda_vllm, is_running, long_temp_dir, make_environment_with_gpus
from tests.support.ray_head import HeadNode, head_node
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(900)

RAYLM = str(Path(sys.executable).with_name("raylm"))
COMPLETIONS = {"who are you?": "the answer is yes.", "hello": "hello world"}
SYSTEM = "hello world"
NUM_ROWS = 600
LEARNING_RATE = 3e-3
MAX_GRAD_NORM = 0.5
SECRET = "planted-secret"
LEAK = """
import logging
import os
from raylm.training.callbacks import Callback

class Leak(Callback):
    def before_step(self, run):
        logging.getLogger("ray.train").debug("token %s", os.environ["HF_TOKEN"])
"""


@dataclass(frozen=True)
class Site:
    """Where commands run: as jobs on the cluster of `head`, or else directly.

    Attributes:
        folder: Has the model, the data and the outputs.
        ray_dir: Has Ray's session folders.
    """

    folder: Path
    ray_dir: Path
    environment: dict[str, str]
    head: HeadNode | None = None
    use_gpu: bool = False

    def run(self, command: str, config: dict[str, Any]) -> dict[str, Any]:
        """Runs a raylm command on a YAML file, and returns its result."""
        project = self.folder / command
        project.mkdir()
        (project / "config.yaml").write_text(yaml.safe_dump(config, sort_keys=False))
        arguments = [command, "config.yaml", "--json"]
        if self.head:
            done = self.head.submit(project, "raylm", *arguments)
        else:
            done = subprocess.run(
                [RAYLM, *arguments], cwd=project, env=self.environment, capture_output=True, text=True
            )
        assert done.returncode == 0, (done.stderr or done.stdout)[-4000:]
        return json.loads([line for line in done.stdout.splitlines() if line.startswith('{"')][-1])

    def find_in_logs(self, text: str) -> list[Path]:
        """Returns Ray's log files that contain a text."""
        paths = self.ray_dir.glob("ray/session_2*/logs/**/*")
        return [path for path in paths if path.is_file() and text.encode() in path.read_bytes()]


@pytest.fixture(
    scope="module",
    params=["cluster", pytest.param("local", marks=pytest.mark.slow), pytest.param("gpu", marks=pytest.mark.gpu)],
)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """vLLM's CUDA build can't run on a CPU, so it always gets a GPU."""
    folder = tmp_path_factory.mktemp("chain")
    with long_temp_dir() as temporary:
        environment = make_environment_with_gpus()
        environment.pop("RAY_TMPDIR", None)
        environment |= {"TMPDIR": str(temporary), "RAYLM_LOG_LEVEL": "debug", "HF_TOKEN": SECRET}
        if request.param == "cluster":
            with head_node(num_cpus=4, num_gpus=int(has_cuda_vllm()), variables=environment) as head:
                client_environment = head.environment | {"RAY_ADDRESS": head.address, "TMPDIR": str(temporary)}
                yield Site(folder, Path(head.environment["RAY_TMPDIR"]), client_environment, head)
        else:
            yield Site(folder, temporary, environment, use_gpu=request.param == "gpu")


@pytest.fixture(scope="module")
def settings(site: Site) -> dict[str, Any]:
    """Writes a model, and a dataset of three windows whose rows alternate between the two conversations."""
    rows = [
        {"messages": [{"role": "user", "content": prompt}, {"role": "assistant", "content": completion}]}
        for prompt, completion in COMPLETIONS.items()
    ]
    data = site.folder / "data.jsonl"
    data.write_text("".join(json.dumps(rows[number % len(rows)]) + "\n" for number in range(NUM_ROWS)))
    (site.folder / "eval.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return {
        **PLAIN_FULL,
        "model": {"path": str(build_tiny_model(site.folder / "model", hidden_size=128, max_position_embeddings=384))},
        "data": {"train": str(data), "system": SYSTEM, "max_seq_len": 384, "piece_bytes": 4096, "window_bytes": 27_000},
        "training": {"global_batch_size": 20, "precision": "fp32"},
        "optimizer": {"learning_rate": LEARNING_RATE, "max_grad_norm": MAX_GRAD_NORM, "weight_decay": 0},
        "schedule": {"name": "constant"},
        "cluster.use_gpu": site.use_gpu,
    }


@pytest.fixture(scope="module")
def num_workers(site: Site) -> int:
    return min(2, torch.cuda.device_count()) if site.use_gpu else 2


@pytest.fixture(scope="module")
def trained(site: Site, settings: dict[str, Any], num_workers: int) -> dict[str, Any]:
    """The result of a ZeRO-3 run that goes on into a second epoch."""
    (site.folder / "leak.py").write_text(LEAK)
    zero_3 = {
        "run.output": str(site.folder / "run"),
        "training.strategy": "deepspeed",
        "training.max_steps": 40,
        "training.callbacks": [f"{site.folder}/leak.py:Leak"],
        "deepspeed.stage": 3,
        "cluster.num_workers": num_workers,
        "cluster.cpus_per_worker": 1,
    }
    return site.run("train", settings | zero_3)


def read_batches(run: Path) -> list[np.ndarray]:
    """Returns the row numbers of each step, counted from 0."""
    records = read_trained_rows(RunDir(run))
    return [get_row_numbers(records["row"][records["step"] == step]) - 1 for step in np.unique(records["step"])]


class PlainModel:
    """A model that computes its loss with only Transformers and PyTorch."""

    def __init__(self, folder: Path | str) -> None:
        self.model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        self.tokenizer = AutoTokenizer.from_pretrained(folder)

    def compute_loss(self, rows: np.ndarray) -> torch.Tensor:
        """Returns the mean cross-entropy over the answers' tokens."""
        losses = []
        for question, answer in COMPLETIONS.items():
            messages = [{"role": "system", "content": SYSTEM}, {"role": "user", "content": question}]
            prompt = self.tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
            labels = self.tokenizer.encode(f"{answer}<|im_end|>")
            logits = self.model(torch.tensor([prompt + labels])).logits[0, len(prompt) - 1 : -1]
            losses.append(torch.nn.functional.cross_entropy(logits, torch.tensor(labels), reduction="none"))
        return torch.cat([losses[row % len(losses)] for row in rows]).mean()

    def check_steps(self, run: Path, optimizer_class: type[torch.optim.Optimizer]) -> None:
        """Trains on a run's batches, and expects its losses and gradient norms."""
        optimizer = optimizer_class(self.model.parameters(), lr=LEARNING_RATE, weight_decay=0)
        expected = []
        for rows in read_batches(run):
            loss = self.compute_loss(rows)
            loss.backward()
            norm = torch.nn.utils.clip_grad_norm_(self.model.parameters(), MAX_GRAD_NORM)
            optimizer.step()
            optimizer.zero_grad()
            expected.append((loss.item(), norm.item()))
        found = [(line["train/loss"], line["train/grad_norm"]) for line in read_metrics(run) if "train/loss" in line]
        assert expected[0][1] > MAX_GRAD_NORM
        np.testing.assert_allclose(found, expected, rtol=2e-3, atol=1e-4)


def test_ray_data_streams_every_row_once_per_epoch(site: Site, trained: dict[str, Any]) -> None:
    assert (trained["data"]["num_windows"], trained["data"]["used"]) == (3, NUM_ROWS)
    assert "ray-data" in {log.parent.name for log in site.find_in_logs("MapBatches(tokenize_piece)")}
    rows = np.concatenate(read_batches(site.folder / "run")).tolist()
    assert sorted(rows[:NUM_ROWS]) == list(range(NUM_ROWS))
    assert len(set(rows[NUM_ROWS:])) == 200
    assert set(rows[NUM_ROWS:][:20]) != set(rows[:20])


def test_zero_3_takes_the_steps_of_a_plain_loop(site: Site, trained: dict[str, Any], num_workers: int) -> None:
    assert trained["steps"] == 40
    assert {event["workers"] for event in read_events(site.folder / "run") if "workers" in event} == {num_workers}
    assert "<tr><th>strategy</th><td>deepspeed" in Path(trained["report"]).read_text()
    PlainModel(site.folder / "model").check_steps(site.folder / "run", torch.optim.AdamW)


def test_debug_messages_reach_the_logs_without_secrets(site: Site, trained: dict[str, Any]) -> None:
    assert '"debug": "attention: ' in (site.folder / "run/events.jsonl").read_text()
    assert site.find_in_logs("DEBUG running tokenize_piece")
    assert site.find_in_logs("token ***")
    assert not site.find_in_logs(SECRET)


def test_a_sweep_trains_with_each_optimizer_and_exports_the_better_one(site: Site, settings: dict[str, Any]) -> None:
    optimizers = {"adamax": torch.optim.Adamax, "adamw": torch.optim.AdamW}
    short = {"data.eval": str(site.folder / "eval.jsonl"), "training.max_steps": 6, "training.eval_interval_steps": 3}
    folder = site.folder / "optimizers"
    sweep = {"space": {"optimizer.name": {"choice": list(optimizers)}}, "search": "grid", "max_concurrent_trials": 1}
    result = site.run("sweep", {"base": settings | short, "output": str(folder), **sweep})
    assert result["states"] == {"finished": 2}

    losses = {}
    for trial, run in zip(read_trials(folder).values(), sorted((folder / "trials").iterdir()), strict=True):
        name = trial.settings["optimizer.name"]
        plain = PlainModel(site.folder / "model")
        plain.check_steps(run, optimizers[name])
        losses[name] = plain.compute_loss(np.arange(2)).item()
    assert losses["adamw"] < 0.9 * losses["adamax"]
    assert (result["settings"], result["step"]) == ({"optimizer.name": "adamw"}, 6)
    exported = PlainModel(result["export_dir"]).compute_loss(np.arange(2)).item()
    assert [result["value"], exported] == pytest.approx([losses["adamw"]] * 2, rel=2e-3)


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


@contextmanager
def serve(site: Site, *arguments: str) -> Iterator[str]:
    """Runs `raylm serve`, and yields its URL. After Ctrl-C, none of the server's processes may be left."""
    port = free_port()
    log = site.folder / "serve.log"
    with log.open("w") as output:
        command = [RAYLM, "serve", *arguments, f"port={port}"]
        server = subprocess.Popen(command, stdout=output, stderr=output, env=site.environment)
    try:
        wait_until(lambda: "is served at" in log.read_text() or server.poll() is not None, "it serves", timeout_s=600)
        assert server.poll() is None, log.read_text()
        yield f"http://127.0.0.1:{port}"
        assert find_children(f"{Path(ray.__file__).parent}/core/src/ray/raylet/raylet")  # the Ray under test
        [replica] = find_children("ray::ServeReplica")
        [engine] = find_children("VLLM::EngineCore")
        own = psutil.Process(server.pid).children(recursive=True)
    finally:
        server.send_signal(signal.SIGINT)
        server.wait(timeout=300)
    assert server.returncode == 0, log.read_text()
    assert not [command_line(process) for process in own if is_running(process)]
    wait_until(lambda: not is_running(replica) and not is_running(engine), "the replica and its engine have ended")


def find_children(name: str) -> list[psutil.Process]:
    return [process for process in psutil.Process().children(recursive=True) if name in command_line(process)]


@pytest.mark.needs_vllm
def test_a_server_generates_what_zero_3_has_trained(site: Site, trained: dict[str, Any]) -> None:
    """The model begins with random weights, so only the exported ones can give these completions. One of them repeats
    the system prompt, from which n-gram speculation drafts it."""
    options = ["name=tuned", "kv_cache_gib=0.1", "dtype=float32", "speculation={method: ngram, prompt_lookup_min: 1}"]
    with serve(site, trained["export_dir"], *options) as url, httpx.Client(trust_env=False, timeout=120) as http:
        client = OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, http_client=http)
        for prompt, completion in COMPLETIONS.items():
            assert complete(client, prompt) == (completion, "stop")
        metrics = servers.read_metrics(http.get(f"{url}/metrics").text)
        num_drafted = metrics["vllm:spec_decode_num_draft_tokens_total"]
        assert 0 < metrics["vllm:spec_decode_num_accepted_tokens_total"] <= num_drafted

        default = encode_prompt(client, user="hello")
        assert default == encode_prompt(client, system=SYSTEM, user="hello")
        own = encode_prompt(client, system="hello", user="hello")
        assert len(own) < len(default)
        assert own == encode_prompt(client, developer="hello", user="hello")
    log = (site.folder / "serve.log").read_text()
    assert "tuned: context length 384 tokens" in log
    assert site.find_in_logs("starting an engine for")
    assert not site.find_in_logs(SECRET)
    assert SECRET not in log


def reward_length(completions: list[str], **_: Any) -> list[float]:
    return [float(len(completion)) for completion in completions]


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
    assert Site(tmp_path, ray_dir, make_environment_with_gpus()).run("train", config)["steps"] == 2
    steps = [line for line in read_metrics(tmp_path / "run") if "train/grad_norm" in line]
    assert steps[0]["train/grad_norm"] > 0
    assert steps[1]["train/sampling_logp_difference"] < 0.02  # these rollouts come from the trained adapter
