"""Faults that other trainers' users have reported, and that only show on a GPU. Run by `make test-gpu`.

Each run goes through the planner and the worker in this process, as in a sweep's trial.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch._dynamo.utils import counters
from torch.profiler import ProfilerActivity, _ExperimentalConfig, profile

import raylm
from raylm.inference.chat import free_chat_model
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.metrics import read_metrics
from raylm.trainer.job import Resources
from raylm.training.callbacks import Callback, Run
from raylm.utils.device import release_freed_memory
from tests.data.support import chat, write_rows
from tests.support import in_process
from tests.support.tiny_model import build_tiny_model

pytestmark = pytest.mark.gpu
GPU = torch.device("cuda", 0)
MIB = 2**20
SLACK_BYTES = 4 * MIB
"""For the latest micro-batch's tokens and losses."""
SMALL = {"hidden_size": 1024, "intermediate_size": 4096, "num_attention_heads": 16, "vocab_size": 32000}
"""Large enough for the tensors to outweigh the libraries' buffers."""
ON_GPU: dict[str, Any] = {"backend": "transformers", "use_gpu": True, "max_tokens": 8, "temperature": 0}


class Readings(Callback):
    """Records the allocated bytes and the number of compiled graphs before each step, so after the previous step's
    evaluation and checkpoint."""

    def __init__(self) -> None:
        self.allocated: list[int] = []
        self.graphs: list[int] = []

    def before_step(self, run: Run) -> None:
        assert run.strategy.device == GPU
        self.allocated.append(torch.cuda.memory_allocated())
        self.graphs.append(counters["stats"]["unique_graphs"])


@pytest.fixture(autouse=True)
def worker_process() -> Iterator[None]:
    """Lets runs use this process's GPU. The libraries allocate their lasting buffers first, so no run counts them."""
    layer = torch.nn.Linear(64, 64, device=GPU)
    layer(torch.ones(64, 64, device=GPU)).sum().backward()
    with (
        mock.patch("raylm.training.run.fits_in_process", return_value=True),
        mock.patch("raylm.training.run.find_resources", return_value=Resources(use_gpu=True)),
    ):
        yield
    free_chat_model()
    release_freed_memory()


@pytest.mark.parametrize("method", ["lora", "full"])
def test_evaluating_and_saving_keep_memory_within_the_plan(method: str, tmp_path: Path) -> None:
    """LlamaFactory#5419, unsloth#3435 and axolotl#3610."""
    settings = _describe_run(tmp_path, longest=3000, **SMALL) | {
        "training.method": method,
        "training.precision": "fp32" if torch.cuda.get_device_capability()[0] < 8 else "bf16",
        "training.max_steps": 8,
        "training.eval_interval_steps": 3,
        "checkpoint.interval_steps": 3,
    }
    planned = raylm.plan(settings).chosen.peak
    idle = _free_memory()
    readings = _train(settings)
    run = tmp_path / "run"
    assert len(_read(run, "eval/loss")) == 3
    assert np.ptp(readings.allocated[1:]) <= SLACK_BYTES, readings.allocated  # the first step creates Adam's state
    peaks = np.array(_read(run, "memory/device_peak_gib")) * 2**30 - idle
    assert peaks.max() <= 1.1 * planned, f"planned {planned / MIB:.0f} MiB, steps took {(peaks / MIB).round()}"


def test_new_lengths_compile_nothing_late_in_a_run(tmp_path: Path) -> None:
    """unsloth#6825. No row comes twice, and the first half of the run has two evaluations."""
    torch.compiler.reset()
    counters.clear()
    settings = _describe_run(tmp_path, longest=300) | {
        "training.compile": True,
        "training.check_gradients": False,  # it would compile its own variants, before the first step
        "training.gradient_checkpointing": True,
        "training.max_steps": 16,
        "training.eval_interval_steps": 3,
    }
    graphs = _train(settings).graphs
    assert len(set(_read(tmp_path / "run", "train/tokens")[8:])) > 4
    assert graphs[8] > 0
    assert counters["stats"]["unique_graphs"] == graphs[8], graphs
    assert not [reason for reason in counters["unimplemented"] if "limit" in reason]


def test_a_paged_optimizer_resumes_with_the_same_memory(tmp_path: Path) -> None:
    """axolotl#219 and bitsandbytes#782. Only weights with 100,000 elements or more get pages."""
    settings = _describe_run(tmp_path, longest=300, hidden_size=1024, intermediate_size=2048, num_attention_heads=16)
    settings |= {"training.method": "full", "optimizer.name": "paged_adamw_8bit", "training.precision": "fp32"}
    settings |= {"training.max_steps": 4, "checkpoint.interval_steps": 2}
    idle = _free_memory()
    expected = np.array(_train(settings).allocated[2:]) - idle
    halfway = list_checkpoints(tmp_path / "run/checkpoints")[0]
    idle = _free_memory()
    found = (
        np.array(_train(settings | {"run.output": tmp_path / "resumed", "training.resume": halfway}).allocated) - idle
    )
    losses = [_read(tmp_path / name, "train/loss")[-2:] for name in ("resumed", "run")]
    np.testing.assert_allclose(*losses, rtol=1e-3)
    np.testing.assert_allclose(found, expected, atol=SLACK_BYTES)


def test_qlora_trains_a_bf16_models_norms_in_fp16(tmp_path: Path) -> None:
    """trl#4901."""
    from transformers import AutoModelForCausalLM

    settings = _describe_run(tmp_path, longest=100)
    model = settings["model.path"]
    AutoModelForCausalLM.from_pretrained(model).bfloat16().save_pretrained(model)
    settings |= {"training.method": "qlora", "training.precision": "fp16", "lora.modules_to_save": ["norm"]}
    _train(settings | {"training.max_steps": 16, "optimizer.learning_rate": 1e-2, "export.enabled": True})
    losses = _read(tmp_path / "run", "train/loss")
    assert losses[-1] < losses[0] - 0.5, losses
    assert raylm.chat(tmp_path / "run", "why", **ON_GPU) != raylm.chat(model, "why", **ON_GPU)


@pytest.mark.parametrize("user", ["sdpa", "segments", "generation"])
def test_attention_never_uses_cudnn(user: str, tmp_path: Path) -> None:
    """trl#7181 and pytorch#196678. On an H100, it stalls for every new length."""
    settings = _describe_run(tmp_path, longest=100, hidden_size=256)
    torch.backends.cuda.enable_cudnn_sdp(True)  # as in a new process
    all_threads = _ExperimentalConfig(profile_all_threads=True)  # a chat generates in its own thread
    with profile(activities=[ProfilerActivity.CPU], experimental_config=all_threads) as trace:
        if user == "generation":
            raylm.chat(settings["model.path"], "why", dtype="fp16", **ON_GPU)
        else:
            _train(settings | {"model.attention": user, "training.precision": "fp16", "training.max_steps": 1})
    operations = {event.key for event in trace.key_averages()}
    assert "aten::scaled_dot_product_attention" in operations
    assert not [name for name in operations if "cudnn" in name]


def _describe_run(folder: Path, *, longest: int, **shape: int) -> dict[str, Any]:
    """Writes a model, and rows whose lengths range from a few tokens to about `longest`. Returns a run's settings."""
    shape = {"hidden_size": 64, "max_position_embeddings": 4096} | shape
    model = build_tiny_model(folder / "model", initializer_range=0.02, **shape)
    lengths = np.random.default_rng(0).permutation(np.geomspace(2, longest, 72).astype(int))
    rows = [chat(f"why {number}", "z" * length) for number, length in enumerate(lengths)]
    write_rows(folder / "train.jsonl", rows[:64])
    write_rows(folder / "eval.jsonl", rows[64:])
    return {
        "model.path": model,
        "data.train": folder / "train.jsonl",
        "data.eval": folder / "eval.jsonl",
        "run.output": folder / "run",
        "cluster.use_gpu": True,
        "cluster.num_workers": 1,
        "training.global_batch_size": 4,
        "training.eval_on_start": False,
        "metrics.log_interval_steps": 1,
        "metrics.report_to": [],
        "export.enabled": False,
    }


def _train(settings: dict[str, Any]) -> Readings:
    readings = Readings()
    in_process.train(settings, callbacks=[readings])
    return readings


def _free_memory() -> int:
    """Frees what earlier runs have left, resets the peak, and returns the bytes that stay allocated."""
    release_freed_memory()
    return torch.cuda.memory_allocated()


def _read(run: Path, metric: str) -> list[float]:
    return [line[metric] for line in read_metrics(run) if metric in line]
