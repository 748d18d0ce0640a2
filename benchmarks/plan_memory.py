"""Compares the memory that `raylm plan` estimates with measurements: small Llamas and SmolLM2, strategies and methods.

    python benchmarks/plan_memory.py [--only 5m-full-single,45m-full-fsdp] [--steps 3] [--tokens 512]

Each case takes real steps in processes of its own, one a rank, and is measured on rank 0:
  held       tensors before the update: all that Python can see after the backward pass, each storage once
  allocated  the most bytes that torch's CPU allocator had given out at any time, by its own account (a run of its own)
  resident   growth of the process's own memory (RssAnon: without files and what is shared) from after the imports on;
             measured after the steps, so it includes what the C allocator loses to fragments, but isn't the peak
The cases in bf16 use a model of 16 blocks and an eighth of the tokens, and LISA selects other blocks for step 2. `held`
omits LISA's offloaded master weights, which a run on GPUs keeps in host memory. These cases have no `allocated`,
because the allocator's account includes the memory-mapped files of their model.
The last line of stdout is one JSON object.
"""

import argparse
import gc
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raylm.config.train import TrainConfig

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))
import benchmarks  # noqa: E402, F401  (ignores running Ray clusters)

SIZES: dict[str, dict[str, int]] = {
    "5m": {
        "vocab_size": 8192,
        "hidden_size": 256,
        "intermediate_size": 688,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "max_position_embeddings": 2048,
    },
    "13m": {
        "vocab_size": 2048,
        "hidden_size": 256,
        "intermediate_size": 688,
        "num_hidden_layers": 16,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
        "max_position_embeddings": 2048,
    },
    "45m": {
        "vocab_size": 49152,
        "hidden_size": 512,
        "intermediate_size": 1376,
        "num_hidden_layers": 6,
        "num_attention_heads": 8,
        "num_key_value_heads": 8,
        "max_position_embeddings": 2048,
    },
}
PUBLISHED = {"smollm2": "HuggingFaceTB/SmolLM2-135M-Instruct"}
"""Real models. At 2,048 tokens and without gradient checkpointing, most of their memory is activations."""
PUBLISHED_TOKENS = 2048
STRATEGIES = {
    "single": ["training.strategy=single"],
    "ddp": ["training.strategy=ddp", "cluster.num_workers=2"],
    "fsdp": ["training.strategy=fsdp", "cluster.num_workers=2"],
    "fsdp-kept": ["training.strategy=fsdp", "cluster.num_workers=2", "fsdp.reshard_after_forward=false"],
    "zero1": ["training.strategy=deepspeed", "cluster.num_workers=2", "deepspeed.stage=1"],
    "zero2": ["training.strategy=deepspeed", "cluster.num_workers=2", "deepspeed.stage=2"],
    "zero3": ["training.strategy=deepspeed", "cluster.num_workers=2", "deepspeed.stage=3"],
    "zero3-offloaded": ["training.strategy=deepspeed", "cluster.num_workers=2", "deepspeed.offload_optimizer=true"],
}
SCALED_ZERO = {
    "max_live_parameters": 2e6,
    "max_reuse_distance": 2e6,
    "reduce_bucket_size": 256**2,
    "sub_group_size": 2e5,
}
"""ZeRO-3's limits for the model "13m", in the proportion that the defaults have to a 7B model."""
METHODS = {
    "full": ["training.method=full"],
    "lora": ["training.method=lora", "lora.rank=16"],
    "lisa": ["training.method=lisa", "lisa.num_active_layers=2", "lisa.interval_steps=100"],
    "lisa-bf16": [
        "training.method=lisa",
        "lisa.interval_steps=2",
        "training.precision=bf16",
        "training.gradient_checkpointing=true",
    ],
}
FP32_CASES = [
    ("full", "single"),
    ("full", "ddp"),
    ("full", "fsdp"),
    ("full", "fsdp-kept"),
    ("full", "zero1"),
    ("full", "zero2"),
    ("full", "zero3"),
    ("lora", "single"),
    ("lisa", "single"),
]
CASES = {
    "5m": FP32_CASES,
    "13m": [("lisa-bf16", strategy) for strategy in ("single", "fsdp", "zero3", "zero3-offloaded")],
    "45m": FP32_CASES,
    "smollm2": [("lora", "single"), ("lisa", "single")],
}
"""Size of the model -> methods and strategies."""


def _rss_anon() -> int:
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("RssAnon"))
    return int(line.split()[1]) * 1024


def _held() -> int:
    """Bytes of the storages of all tensors that Python knows of, each once."""
    import torch

    found = {}
    for thing in gc.get_objects():
        if issubclass(type(thing), torch.Tensor) and not thing.is_meta:
            for tensor in (getattr(thing, "_local_tensor", thing), thing.grad if thing.is_leaf else None):
                tensor = getattr(tensor, "_local_tensor", tensor)
                if tensor is not None:
                    storage = tensor.untyped_storage()
                    found[storage.data_ptr()] = storage.nbytes()
    return sum(found.values())


def _work(options: argparse.Namespace) -> None:
    """One rank: some steps, then a line of figures."""
    import numpy as np
    import torch
    import torch.distributed as dist

    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.data.batching.batch import collate
    from raylm.models.load import load_model
    from raylm.objectives.build import make_module
    from raylm.objectives.load import load_weights
    from raylm.objectives.roles import make_policy_use
    from raylm.optim.build import build_optimizer
    from raylm.trainer.methods.lisa import Lisa
    from raylm.trainer.step import train_step
    from raylm.trainer.strategies.build import build_strategy

    torch.set_num_threads(1)
    config = load_config(TrainConfig, json.loads(options.work))
    world = config.cluster.max_workers
    if config.strategy != "single":
        store = dist.FileStore(options.store, world)
        dist.init_process_group("gloo", store=store, rank=options.rank, world_size=world)
        dist.all_reduce(torch.zeros(8))
    if config.strategy == "deepspeed":
        from raylm.trainer.strategies.deepspeed import init_deepspeed

        init_deepspeed(torch.device("cpu"))
    if config.training.method == "lora":
        import peft  # noqa: F401
    import transformers.models.llama.modeling_llama  # noqa: F401

    small = torch.nn.Linear(256, 256)
    small(torch.ones(256, 256)).sum().backward()
    torch.optim.AdamW(small.parameters(), fused=True).step()
    del small
    gc.collect()
    before = _rss_anon()
    held_before = _held()
    device = torch.device("cpu")
    profiler = torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU], profile_memory=True)
    # The account misses what other threads free, as when DeepSpeed's engine starts: of it, from the second step on.
    late = config.strategy == "deepspeed"
    base = 0
    if options.allocations and not late:
        profiler.start()
    precision = config.training.precision
    if precision == "fp32":  # converts all weights at once, which releases the memory-mapped files
        model = load_model(config.model, device)
    else:
        model = load_weights(make_policy_use(config), device, precision)
    loaded = _rss_anon() - before
    module = make_module(model, config, device, precision)
    module.train()
    strategy = build_strategy(
        config,
        module,
        lambda trainable: build_optimizer(trainable, config.optimizer),
        device,
        precision=precision,
    )
    lisa = None
    if config.training.method == "lisa":
        lisa = Lisa(config)
    held = 0
    update = strategy.optimizer_step

    def measured_update() -> None:
        nonlocal held
        gc.collect()
        host_values = strategy.master_weights.host_values.values() if strategy.master_weights else ()
        offloaded = sum(values.nbytes for values in host_values if values is not None)
        held = _held() - held_before - offloaded
        update()

    strategy.optimizer_step = measured_update  # type: ignore[method-assign]
    rng = np.random.default_rng(options.rank)
    vocabulary = model.config.vocab_size
    for step in range(options.steps):
        if lisa:  # one step early, so that the blocks of the third step have optimizer state
            strategy.train_only(lisa.select_parameters(module, (step + 1) // config.lisa.interval_steps))
        if options.allocations and late and step == 1:
            gc.collect()
            base = _held() - held_before
            profiler.start()
        ids = [rng.integers(0, vocabulary, options.tokens // 4).astype(np.int32) for _ in range(4)]
        batch = collate(ids, [np.ones(len(part), bool) for part in ids])
        train_step(strategy, [batch], max_grad_norm=1.0, precision=precision, step=step)
    figures = {"held": held, "peak": _rss_anon() - before, "loaded": loaded}
    if options.allocations:
        profiler.stop()
        live = highest = base
        for event in sorted(profiler.profiler.kineto_results.events(), key=lambda event: event.start_ns()):
            if event.name() == "[memory]":
                live += event.nbytes()
                highest = max(highest, live)
        figures = {"held": held, "allocated": highest}
    Path(options.result).write_text(json.dumps(figures))


def measure(tree: dict[str, Any], *, steps: int, tokens: int, allocations: bool = False) -> dict[str, int]:
    """Runs a configuration in a process for each rank; returns the figures of rank 0."""
    with tempfile.TemporaryDirectory() as scratch:
        world = tree.get("cluster", {}).get("num_workers", 1)
        command = [sys.executable, __file__, "--steps", str(steps), "--tokens", str(tokens), "--work", json.dumps(tree)]
        command += ["--allocations"] * allocations
        ranks = [
            subprocess.Popen(
                [*command, "--rank", str(rank), "--store", f"{scratch}/store", "--result", f"{scratch}/{rank}"],
                env={
                    **os.environ,
                    "OMP_WAIT_POLICY": "PASSIVE",
                    "OMP_NUM_THREADS": "1",
                    "HF_DEACTIVATE_ASYNC_LOAD": "1",
                },
                stdout=subprocess.DEVNULL,
            )
            for rank in range(world)
        ]
        try:
            for rank in ranks:
                assert rank.wait(timeout=300) == 0
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
        return dict(json.loads(Path(f"{scratch}/0").read_text()))


def _model(size: str, folder: Path) -> Path:
    """A Llama with random weights, stored in bf16."""
    import torch
    from transformers import LlamaConfig, LlamaForCausalLM

    from tests.support.tiny_model import build_tokenizer

    torch.manual_seed(0)
    target = folder / size
    LlamaForCausalLM(LlamaConfig(**SIZES[size], tie_word_embeddings=True)).to(torch.bfloat16).save_pretrained(target)
    build_tokenizer().save_pretrained(target)
    return target


def _planned(tree: dict[str, Any], data: Path, *, tokens: int) -> dict[str, int]:
    """Held and most bytes, by the plan."""
    import raylm

    overrides = {"data.train": str(data), "data.loss_on": "all", "data.max_seq_len": tokens, "data.cache": False}
    overrides["training.micro_batch_tokens"] = tokens
    row = raylm.plan(tree, overrides, tokens_per_second=1.0, memory_gib=1024).chosen
    return {"held": row.weights + row.gradients + row.optimizer, "peak": row.peak}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", help="cases such as 45m-full-fsdp, with commas between")
    parser.add_argument("--steps", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=512, help="of a micro-batch")
    for hidden in ("--work", "--store", "--result"):
        parser.add_argument(hidden, help=argparse.SUPPRESS)
    parser.add_argument("--rank", type=int, default=0, help=argparse.SUPPRESS)
    parser.add_argument("--allocations", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        _work(options)
        return
    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig

    wanted = options.only.split(",") if options.only else None
    report: dict[str, dict[str, float]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch) / "data.jsonl"
        text = "one two three four five six seven eight nine ten " * 500  # the plan's micro-batches must be full too
        data.write_text(4 * (json.dumps({"text": text}) + "\n"))
        for size in CASES:
            model = PUBLISHED.get(size) or _model(size, Path(scratch))
            for method, strategy in CASES[size]:
                name = f"{size}-{method}-{strategy}"
                if wanted and name not in wanted:
                    continue
                base: dict[str, Any] = {
                    "optimizer.learning_rate": 2e-5,
                    "model": {"path": str(model)},
                    "data": {"train": "unused.json"},
                    "run": {"output": f"{scratch}/{name}"},
                    "training": {"precision": "fp32", "global_batch_size": 1 if strategy == "single" else 2},
                }
                base["training"]["gradient_checkpointing"] = False
                tokens = PUBLISHED_TOKENS if size in PUBLISHED else options.tokens
                if size == "13m":
                    tokens //= 8  # most CPUs emulate bf16
                    if strategy.startswith("zero"):
                        base["deepspeed.config"] = {"zero_optimization": SCALED_ZERO}
                config = load_config(TrainConfig, base, METHODS[method] + STRATEGIES[strategy])
                tree = config.model_dump(mode="json", exclude_unset=True)
                planned = _planned(tree, data, tokens=tokens)
                measured = measure(tree, steps=options.steps, tokens=tokens)
                held = measured["held"]
                row = {
                    "tensors before the update, MiB": round(held / 2**20),
                    "planned / measured tensors": round(planned["held"] / (held - _bucket_bytes(config, size)), 3),
                }
                if config.training.precision == "fp32":
                    allocated = measure(tree, steps=options.steps, tokens=tokens, allocations=True)["allocated"]
                    row["peak allocated, MiB"] = round(allocated / 2**20)
                    row["planned / measured peak"] = round(planned["peak"] / allocated, 3)
                report[name] = row | {"growth of the process, MiB": round(measured["peak"] / 2**20)}
                print(name, report[name], flush=True)
    print(json.dumps(report))


def _bucket_bytes(config: "TrainConfig", size: str) -> int:
    """ZeRO-3's bucket lies beside weights, gradients and state; the plan has it under communication."""
    from raylm.config.deepspeed import build_deepspeed_config
    from raylm.utils.dtypes import DTYPES

    if config.strategy != "deepspeed" or not config.shards_weights:
        return 0
    precision = config.training.precision
    engine = build_deepspeed_config(config, hidden_size=SIZES[size]["hidden_size"], precision=precision)
    return DTYPES[precision].itemsize * int(engine["zero_optimization"]["reduce_bucket_size"])


if __name__ == "__main__":
    main()
