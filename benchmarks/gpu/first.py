"""The first measurements on a new GPU: attention, compilation, waits and methods of raylm's training step, without Ray.

    make bench-gpu                    runs targets.py, then this program on one GPU for about 15 minutes
    make bench-gpu ARGS=--rehearse    on a pretended GPU, with tiny models: every line of this program runs once

Needs torch, transformers, peft and pydantic, and neither a model nor a data set: weights and tokens are random. Prints
one JSON line per result as soon as it has it, so a run that is cut off still tells something. Rates are medians without
the first two steps. A measurement that fails prints its error, and the others continue. This has never run on a GPU.
"""

# ruff: noqa: E402

import argparse
import importlib.util
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[2]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)

IS_REHEARSAL = "--rehearse" in sys.argv
if IS_REHEARSAL:  # before everything that asks PyTorch for a GPU
    from tests.gpu.pretended import pretended_gpu

import numpy as np
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import PackedBatch, collate
from raylm.models.attention.packed import resolve_attention
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.build import make_module
from raylm.optim.build import build_optimizer
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import Strategy
from raylm.trainer.strategies.build import build_strategy
from raylm.utils.device import measure_memory, measure_peak_flops

GPU = torch.device("cuda", 0)
PRECISION = "bf16"
VOCABULARY, ROW = (320, 64) if IS_REHEARSAL else (128_256, 4096)
SIZES = {"8b": (4096, 14336, 32, 32, 8), "1b": (2048, 8192, 16, 32, 8)}
"""Hidden size, intermediate size, layers, heads, heads of keys: Llama 3.1 8B and 3.2 1B."""
PACKAGES = {"flash_attention_2": "flash_attn", "flash_attention_3": "flash_attn_interface"}


def build(size: str, attention: str, *settings: str) -> Strategy:
    """Returns a model with random weights on the GPU, prepared as a run with these settings prepares it."""
    from transformers import LlamaConfig, LlamaForCausalLM

    shape = (64, 128, 2, 4, 2) if IS_REHEARSAL else SIZES[size]
    names = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
    llama = LlamaConfig(**dict(zip(names, shape, strict=True)), vocab_size=VOCABULARY, max_position_embeddings=8192)
    base = {
        "training.method": "full",
        "optimizer.learning_rate": 2e-5,
        "model": {"path": "random"},
        "data": {"train": "random"},
        "training": {"gradient_checkpointing": True},
    }
    config = load_config(TrainConfig, base, ["training.global_batch_size=1", *settings])
    with GPU:
        model = LlamaForCausalLM._from_config(
            llama, dtype=torch.bfloat16, attn_implementation=resolve_attention(attention, GPU)
        )
    module = make_module(model, config, GPU, PRECISION).train()
    strategy = build_strategy(
        config,
        module,
        lambda trained: build_optimizer(trained, config.optimizer),
        GPU,
        precision=PRECISION,
    )
    if config.training.method == "lisa":
        last = {id(parameter) for parameter in get_decoder_blocks(model)[-2:].parameters()}
        strategy.train_only(
            frozenset(name for name, parameter in module.named_trainable_parameters() if id(parameter) in last)
        )
    return strategy


def packed_rows(rng: np.random.Generator, count: int) -> list[PackedBatch]:
    """Returns rows of 8 to 15 random sequences whose lengths vary, with loss on the second half of each."""
    rows = []
    for _ in range(count):
        borders = np.sort(rng.choice(np.arange(1, ROW), rng.integers(7, 15), replace=False))
        ids = np.split(rng.integers(3, VOCABULARY, ROW).astype(np.int32), borders)
        rows.append(collate(ids, [np.arange(len(one)) >= len(one) // 2 for one in ids]))
    return rows


def steps(strategy: Strategy, count: int, rows: int = 1) -> Iterator[tuple[float, int, int]]:
    """Takes steps with some rows each. Yields seconds, tokens and labels."""
    rng = np.random.default_rng(0)
    for step in range(1, count + 1):
        batches = packed_rows(rng, rows)
        torch.cuda.synchronize()
        started = time.perf_counter()
        output = train_step(strategy, batches, max_grad_norm=1.0, precision=PRECISION, step=step)
        torch.cuda.synchronize()
        yield time.perf_counter() - started, output.tokens, output.loss_tokens


def measure(size: str, attention: str, *settings: str, rows: int = 1) -> dict[str, Any]:
    """Returns the speed and the memory of a training step."""
    measure_memory(GPU)  # begins to measure the peak
    strategy = build(size, attention, *settings)
    (first_s, *_), _, *found = steps(strategy, 3 if IS_REHEARSAL else 10, rows)
    seconds, tokens, labels = (statistics.median(column) for column in zip(*found, strict=True))
    flops = strategy.module.count_flops(tokens=tokens, loss_tokens=labels)
    peak = 1e12 if IS_REHEARSAL else measure_peak_flops(PRECISION, GPU)
    return {
        "tokens_per_second": round(tokens / seconds),
        "mfu": round(flops / seconds / peak, 3),
        "peak_gib": round(measure_memory(GPU)["device_peak_gib"], 2),
        "first_step_s": round(first_s, 1),
        "compiled_variants": torch._dynamo.utils.counters["stats"].get("unique_graphs", 0),
    }


def busy_share(attention: str) -> dict[str, Any]:
    """Returns the share of three steps in which the GPU computes. It waits for the host in the rest."""
    from torch.profiler import ProfilerActivity, profile

    strategy = build("1b", attention)
    list(steps(strategy, 2))
    with nullcontext() if IS_REHEARSAL else profile(activities=[ProfilerActivity.CUDA]) as seen:
        seconds = sum(second for second, *_ in steps(strategy, 3, rows=4))
    busy_us = sum(event.self_device_time_total for event in seen.key_averages()) if seen else 0
    return {"gpu_busy": round(busy_us / 1e6 / seconds, 3)}


def main() -> bool:
    """Prints all results. Returns whether a measurement failed."""
    failed = False
    rates = {}

    def report(name: str, measured: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        nonlocal failed
        torch._dynamo.reset()
        torch._dynamo.utils.counters.clear()
        torch.cuda.empty_cache()
        try:
            result = measured()
        except Exception as error:  # the others may still work
            failed = True
            result = {"error": f"{type(error).__name__}: {error}"[:500]}
        print(json.dumps({"measurement": name, **result}), flush=True)
        return result

    versions = {"gpu": torch.cuda.get_device_name(0), "torch": torch.__version__, "cuda": torch.version.cuda}
    report("machine", lambda: versions)
    installed = [name for name, module in PACKAGES.items() if importlib.util.find_spec(module)]
    for attention in ("varlen", "flex_attention", "segments", *installed):
        found = report(f"attention={attention}", lambda attention=attention: measure("1b", attention))
        rates[attention] = found.get("tokens_per_second", 0)
    best = max(rates, key=lambda name: rates[name])
    for name, settings, rows in (
        ("four micro-batches", [], 4),
        ("compiled", ["training.compile=true"], 1),
        ("without checkpointing", ["training.gradient_checkpointing=false"], 1),
    ):
        report(name, lambda settings=settings, rows=rows: measure("1b", best, *settings, rows=rows))
    report("profile", lambda: busy_share(best))
    for method in ("lora", "lisa"):
        report(f"8b {method}", lambda method=method: measure("8b", best, f"training.method={method}"))
    return failed


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rehearse", action="store_true", help="on a pretended GPU, with tiny models")
    parser.parse_args()
    if not IS_REHEARSAL and not torch.cuda.is_available():
        parser.error("there is no GPU here; --rehearse checks the program without one")
    with pretended_gpu() if IS_REHEARSAL else nullcontext():
        sys.exit(main())
