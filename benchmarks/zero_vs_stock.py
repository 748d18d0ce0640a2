"""Compares raylm's ZeRO-3 with stock DeepSpeed: step time, losses, and counted traffic and memory for Llama 3 8B.

    python benchmarks/zero_vs_stock.py [--rounds 3]

"Stock" is DeepSpeed as Transformers' Trainer sets it up. Both sides use AdamW and gradient checkpointing.

SmolLM2-135M is timed in fp32 on two gloo ranks with one thread each, and one micro-batch of 256 tokens per rank. Each
round starts new processes, takes two steps to warm up, and reports the median of the next three.

Everything else uses Llama 3 8B at 1/64 of its width. DeepSpeed's size limits shrink with it, or it would simply stay
gathered. Losses come from two ranks, with four blocks and two micro-batches per step. For the 8B counts, rank 0 of
eight runs all 32 blocks in bf16 with empty collectives, on one micro-batch that stands for 2,880 tokens. Its peak of
live tensors is scaled back up. The last line of stdout is one JSON object.

The timed stock side gets raylm's bucket size. Gloo's collectives don't overlap with compute as NCCL's do. On a GPU,
stock DeepSpeed would run in bf16 mode, while raylm keeps fp32 weights under autocast, which the timing doesn't cover.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
import time
import weakref
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from huggingface_hub import snapshot_download
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers import LlamaConfig, LlamaForCausalLM
from transformers.integrations import HfDeepSpeedConfig

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, take_turns
from raylm.config.deepspeed import build_deepspeed_config
from raylm.data.batching.batch import collate
from raylm.objectives import cross_entropy
from raylm.optim.build import build_optimizer
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import Strategy
from raylm.trainer.strategies.deepspeed import DeepspeedStrategy, init_deepspeed
from raylm.trainer.strategies.fsdp import FsdpStrategy
from raylm.utils.dtypes import DTYPES
from tests.support.ranks import Ranks
from tests.support.tiny_model import build_tokenizer
from tests.trainer.support import CPU, load_module, make_config

TIMED_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TIMED_TOKENS = 256
SHRINK = 64
HIDDEN_SIZE = 4096 // SHRINK
NUM_TOKENS = 2880 // SHRINK
NUM_PARAMETERS = 8.03e9
LEARNING_RATE = 2e-4
MIN_BUCKET_ELEMENTS = 5_000_000
"""raylm's floor for `reduce_bucket_size`, which only matters for small models. Stock DeepSpeed gets it too."""
LMFLOW = {
    "overlap_comm": True,
    "sub_group_size": 1e9,
    "stage3_max_live_parameters": 2e10,
    "stage3_max_reuse_distance": 2e10,
}
"""The ZeRO tuning in LMFlow's zero3_no_offload.json."""

TakeStep = Callable[[np.ndarray], float]
"""Trains on token IDs, (micro-batches, tokens), and returns the mean loss over all ranks."""


@dataclass(frozen=True)
class ZeroCase:
    """A run of three steps. `side` is `stock` or a raylm strategy. More than two ranks are simulated.

    Attributes:
        shrink: How many times narrower the model is than the one it stands for.
    """

    side: str
    model: Path
    precision: str = "bf16"
    world_size: int = 2
    num_micro_batches: int = 2
    tuning: dict[str, float] = field(default_factory=dict)
    shrink: int = SHRINK

    @property
    def hidden_size(self) -> int:
        return int(LlamaConfig.from_pretrained(self.model).hidden_size)


@dataclass
class ZeroResult:
    """Each step's loss, and rank 0's counts for the last step. A collective counts as its full tensor's bytes."""

    losses: list[float]
    num_collectives: int = 0
    sent_bytes: int = 0
    peak_bytes: int = 0


def main() -> None:
    """Prints the comparison."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    os.environ["DS_ACCELERATOR"] = "cpu"
    with tempfile.TemporaryDirectory() as scratch:
        losses = _compare_losses(save_model(Path(scratch, "short"), num_layers=4))
        counts = _compare_counts(save_model(Path(scratch, "8b"), num_layers=32))
    print(json.dumps({"rounds": {"seconds per step": _compare_times(options.rounds)}, **losses, **counts}))


def save_model(folder: Path, *, num_layers: int) -> Path:
    """Saves a narrow Llama 3 8B with random bf16 weights."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=128256 // SHRINK,
        hidden_size=HIDDEN_SIZE,
        intermediate_size=14336 // SHRINK,
        num_hidden_layers=num_layers,
        num_attention_heads=4,
        num_key_value_heads=1,
    )
    LlamaForCausalLM(config).bfloat16().save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return folder


def run_case(case: ZeroCase) -> ZeroResult:
    """Runs a case in new processes, because both sides change global state."""
    with closing(Ranks()) as ranks:
        result: ZeroResult = ranks.run(2 if case.world_size == 2 else 1, _run_rank, case)[0]
    return result


def _compare_times(num_rounds: int) -> dict[str, list[float]]:
    model = Path(snapshot_download(TIMED_MODEL, allow_patterns=["*config.json", "*token*.json", "model.safetensors"]))

    def measure(side: str) -> float:
        with closing(Ranks()) as ranks:
            return max(ranks.run(2, _time_rank, ZeroCase(side, model, "fp32", num_micro_batches=1, shrink=1)))

    return take_turns({"raylm": partial(measure, "deepspeed"), "stock": partial(measure, "stock")}, num_rounds)


def _time_rank(rank: int, world_size: int, case: ZeroCase) -> float:
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(world_size))
    take_step = _start_stock(case) if case.side == "stock" else _start_raylm(case)
    seconds = []
    for input_ids in np.random.default_rng(rank).integers(1000, 9000, (5, case.num_micro_batches, TIMED_TOKENS)):
        started = time.perf_counter()
        take_step(input_ids)
        seconds.append(time.perf_counter() - started)
    return median(seconds[2:])


def _compare_losses(model: Path) -> dict[str, dict[str, Any]]:
    rows = {}
    for precision in ("fp32", "bf16"):
        stock = run_case(ZeroCase("stock", model, precision)).losses
        ours = run_case(ZeroCase("deepspeed", model, precision)).losses
        rows[f"two ranks, {precision}"] = {
            "stock's loss at step 3": f"{stock[-1]:.6f}",
            "raylm's": f"{ours[-1]:.6f}",
            "largest difference": np.abs(np.subtract(ours, stock)).max(),
        }
    return rows


def _compare_counts(model: Path) -> dict[str, dict[str, Any]]:
    def count(side: str, tuning: dict[str, float]) -> ZeroResult:
        return run_case(ZeroCase(side, model, world_size=8, num_micro_batches=1, tuning=tuning))

    stock = count("stock", {})
    tuned = count("stock", LMFLOW)
    # FSDP resizes its storages in place, which the counter can't see.
    without_peak = {"peak, GiB": None, "peak / stock": None}
    return {
        "8B, stock": _describe(stock, stock),
        "8B, raylm": _describe(count("deepspeed", {}), stock),
        "8B, raylm with FSDP": _describe(count("fsdp", {}), stock) | without_peak,
        "8B, LMFlow's settings, stock": _describe(tuned, tuned),
        "8B, LMFlow's settings, raylm": _describe(count("deepspeed", LMFLOW), tuned),
    }


def _describe(result: ZeroResult, stock: ZeroResult) -> dict[str, Any]:
    return {
        "collectives": result.num_collectives,
        "bytes sent per parameter": result.sent_bytes * SHRINK**2 / NUM_PARAMETERS,
        "sent / stock": result.sent_bytes / stock.sent_bytes,
        "peak, GiB": result.peak_bytes * SHRINK**2 / 2**30,
        "peak / stock": result.peak_bytes / stock.peak_bytes,
    }


def _run_rank(rank: int, world_size: int, case: ZeroCase) -> ZeroResult:
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(case.world_size))
    if world_size < case.world_size:
        dist.destroy_process_group()
        dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=case.world_size)
    take_step = _start_stock(case) if case.side == "stock" else _start_raylm(case)
    input_ids = np.random.default_rng(rank).zipf(1.3, (case.num_micro_batches, NUM_TOKENS)) % 300
    result = ZeroResult([take_step(input_ids) for _ in range(2)])  # DeepSpeed first has to learn the layers' order
    with _StepCounter(result):
        result.losses.append(take_step(input_ids))
    return result


def _start_stock(case: ZeroCase) -> TakeStep:
    config = {
        "zero_optimization": _shrink_limits({"stage": 3, **case.tuning}, case),
        "bf16": {"enabled": case.precision == "bf16"},
        "gradient_clipping": 1.0,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": case.num_micro_batches,
    }
    deepspeed = init_deepspeed(CPU)
    integration = HfDeepSpeedConfig(config)  # while it exists, Transformers loads models through zero.Init
    model = LlamaForCausalLM.from_pretrained(case.model, dtype=DTYPES[case.precision]).train()
    model.gradient_checkpointing_enable()
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, weight_decay=0, fused=True)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=integration.config)

    def take_step(input_ids: np.ndarray) -> float:
        total = torch.zeros(())
        for ids in torch.from_numpy(input_ids).split(1):
            loss = engine(input_ids=ids, labels=ids, use_cache=False).loss
            engine.backward(loss)
            engine.step()
            total += loss.detach()
        dist.all_reduce(total)
        return float(total) / (case.num_micro_batches * case.world_size)

    return take_step


def _start_raylm(case: ZeroCase) -> TakeStep:
    settings = [f"strategy={case.side}", f"cluster.num_workers={case.world_size}", f"precision={case.precision}"]
    settings += ["gradient_checkpointing=true", f"optimizer.learning_rate={LEARNING_RATE}", "optimizer.weight_decay=0"]
    if case.tuning:
        settings.append(f"deepspeed.config={json.dumps({'zero_optimization': case.tuning})}")
    config = make_config(case.model, Path("unused"), *settings)
    loss_defaults = cross_entropy.next_token_loss.__kwdefaults__
    assert loss_defaults
    loss_defaults["chunk_tokens"] //= case.shrink
    cross_entropy.PRODUCT_ELEMENTS //= case.shrink**2
    module = load_module(config, CPU, case.precision).train()
    make_optimizer = partial(build_optimizer, config=config.optimizer)
    strategy: Strategy
    if case.side == "fsdp":
        strategy = FsdpStrategy(module, make_optimizer, CPU, config.fsdp, case.precision)
    else:
        engine_config = build_deepspeed_config(config, hidden_size=case.hidden_size, precision=case.precision)
        engine_config["zero_optimization"] = _shrink_limits(engine_config["zero_optimization"], case)
        strategy = DeepspeedStrategy(module, make_optimizer, CPU, engine_config, case.precision)

    def take_step(input_ids: np.ndarray) -> float:
        batches = [collate([ids], [np.ones(len(ids), bool)]) for ids in input_ids]
        return train_step(strategy, batches, max_grad_norm=1.0, precision=case.precision, step=1).loss

    return take_step


def _shrink_limits(zero: dict[str, Any], case: ZeroCase) -> dict[str, Any]:
    """Scales ZeRO's limits, which default to 1e9, and sizes both sides' buckets as raylm does at full width."""
    limits = ("sub_group_size", "stage3_max_live_parameters", "stage3_max_reuse_distance")
    hidden_size = case.hidden_size
    return {
        **zero,
        **{key: int(zero.get(key, 1e9) / case.shrink**2) for key in limits},
        "reduce_bucket_size": max(hidden_size**2, MIN_BUCKET_ELEMENTS // case.shrink**2),
        "stage3_prefetch_bucket_size": hidden_size**2 * 9 // 10,
        "stage3_param_persistence_threshold": hidden_size * 10,
    }


class _StepCounter(TorchDispatchMode):
    """Records collectives and the peak of live tensors in a result."""

    def __init__(self, result: ZeroResult) -> None:
        super().__init__()
        self._result = result
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        self._live_bytes = 0
        gc.collect()
        for value in gc.get_objects():
            if issubclass(type(value), torch.Tensor):
                self._watch([value, value.grad if value.is_leaf else None])

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = function(*args, **(kwargs or {}))
        if function.namespace == "c10d":
            self._result.num_collectives += 1
            self._result.sent_bytes += max(tensor.nbytes for tensor in _list_tensors(args))
        self._watch(output)
        return output

    def _watch(self, values: object) -> None:
        for tensor in _list_tensors(values):
            storage = tensor.untyped_storage()
            if tensor.is_cpu and storage not in self._storages:
                self._storages.add(storage)
                self._add_bytes(storage.nbytes())
                weakref.finalize(storage, self._add_bytes, -storage.nbytes())

    def _add_bytes(self, num_bytes: int) -> None:
        self._live_bytes += num_bytes
        self._result.peak_bytes = max(self._result.peak_bytes, self._live_bytes)


def _list_tensors(values: object) -> list[torch.Tensor]:
    return [getattr(leaf, "_local_tensor", leaf) for leaf in tree_leaves(values) if isinstance(leaf, torch.Tensor)]


if __name__ == "__main__":
    main()
