"""Measures the memory of LISA and of the longest QLoRA row on GPUs, next to the planned numbers of the documentation.

    python benchmarks/gpu/targets.py [--only NAME,NAME]    about 20 minutes, most of them for the longest row
    python benchmarks/gpu/targets.py --rehearse            tiny models on a pretended GPU; FSDP and QLoRA on CPUs

All cases use bf16 steps, gradient checkpointing and AdamW, with a loss on every token. Weights and tokens are random,
so nothing is downloaded. LISA selects other blocks after two steps, and the peak includes that and the loading. Prints
one JSON line per case, in GiB for rank 0. A case is skipped if the machine has too few GPUs or too little memory by the
plan. This has never run on a GPU.
"""

# ruff: noqa: E402

import argparse
import gc
import json
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)

IS_REHEARSAL = "--rehearse" in sys.argv
IS_PRETENDED = IS_REHEARSAL and "--rank" not in sys.argv
if IS_PRETENDED:  # before everything that asks PyTorch for a GPU
    from tests.gpu.pretended import pretended_gpu

import numpy as np
import psutil
import torch
import torch.distributed as dist
from accelerate import init_empty_weights
from transformers import LlamaConfig, LlamaForCausalLM

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.batch import collate
from raylm.models.load import load_model_config, select_attention
from raylm.objectives.build import make_module
from raylm.optim.build import build_optimizer
from raylm.trainer.methods.lisa import Lisa
from raylm.trainer.step import train_step
from raylm.trainer.strategies.build import build_strategy
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.memory import Memory
from raylm.utils.device import measure_memory

GIB = 2**30
PRECISION = "bf16"
TOKENS = 32 if IS_REHEARSAL else 1024
USABLE = 75 / 80
"""Fraction of the memory of a GPU, and of the free host memory, that the longest row may take by the plan."""
SHAPE = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
MODELS = {
    "llama-2-7b": ((4096, 11008, 32, 32, 32), 32_000, "float16"),
    "llama-2-70b": ((8192, 28672, 80, 64, 8), 32_000, "float16"),
    "llama-3-8b": ((4096, 14336, 32, 32, 8), 128_256, "bfloat16"),
}
"""Name -> values of SHAPE, size of the vocabulary, and data type of the published files."""


@dataclass(frozen=True, slots=True)
class Case:
    """A run to measure. goal_gib: None for the longest row, which takes as much memory as there is."""

    model: str
    settings: tuple[str, ...]
    goal_gib: float | None
    num_gpus: int = 1
    micro_batches: int = 1


LISA = ("training.method=lisa", "lisa.interval_steps=2", "training.gradient_checkpointing=true")
CASES = {
    "lisa-7b-one-block": Case("llama-2-7b", (*LISA, "lisa.num_active_layers=1"), 19.0),
    "lisa-7b-two-blocks": Case("llama-2-7b", LISA, 21.5),
    "lisa-7b-accumulated": Case("llama-2-7b", LISA, 22.5, micro_batches=8),
    "lisa-70b-fsdp": Case("llama-2-70b", (*LISA, "training.strategy=fsdp"), 46.5, num_gpus=2 if IS_REHEARSAL else 4),
    "qlora-8b-longest-row": Case(
        "llama-3-8b", ("training.method=qlora", "training.gradient_checkpointing=offload"), None
    ),
}


def write_model_config(name: str, folder: Path) -> None:
    """Writes the config.json of a model."""
    shape, vocab_size, dtype = MODELS[name]
    if IS_REHEARSAL:
        shape = (64, 128, 3, 4, 2)
        vocab_size = 320
    sizes = dict(zip(SHAPE, shape, strict=True))
    LlamaConfig(**sizes, vocab_size=vocab_size, max_position_embeddings=2**20, dtype=dtype).save_pretrained(folder)


def make_config(case: Case, folder: Path, tokens: int) -> TrainConfig:
    """Returns the configuration of a case. folder: has the config.json of its model."""
    base = {
        "training.method": "full",
        "optimizer.learning_rate": 2e-5,
        "model.path": str(folder),
        "data": {"train": "random", "max_seq_len": tokens},
        "training": {"precision": PRECISION, "global_batch_size": case.num_gpus * case.micro_batches},
        "cluster.num_workers": case.num_gpus,
        "checkpoint.asynchronous": False,  # no checkpoint is written, so the plan must not count its copy
    }
    return load_config(TrainConfig, base, case.settings)


def count_micro_batches(config: TrainConfig) -> int:
    """Returns a rank's micro-batches per step. Each row fills one."""
    return config.training.batch_size // config.cluster.max_workers


def plan(config: TrainConfig) -> Memory:
    """Returns the planned memory of a rank on a GPU."""
    tokens = config.max_seq_len
    shape = MicroBatchShape(tokens, tokens, tokens)
    accumulated = count_micro_batches(config) > 1
    return MemoryEstimator(config, PRECISION).estimate(
        config, shape, tokens=tokens, accumulated=accumulated, on_gpu=True
    )


def find_longest_row(case: Case, folder: Path, gpu_bytes: float, host_bytes: float) -> int:
    """Returns the tokens of the longest row that fits by the plan, a multiple of TOKENS. The memory of long rows is
    linear in their length."""
    short = 64 * TOKENS
    first = plan(make_config(case, folder, short))
    second = plan(make_config(case, folder, 3 * short))
    on_gpu = (gpu_bytes - first.peak) / (second.peak - first.peak)
    in_host = (host_bytes - first.host) / (second.host - first.host)
    longest = short + 2 * short * min(on_gpu, in_host)
    if IS_REHEARSAL:
        longest = min(longest, 4 * TOKENS)
    return max(1, int(longest // TOKENS)) * TOKENS


def build_random_model(config: TrainConfig, device: torch.device) -> LlamaForCausalLM:
    """Returns a model on the CPU, in the data type of its files. Weights of the same shape share their memory until
    they move to a GPU, so four ranks need no host memory for four models."""
    model_config = load_model_config(config.model)
    model_config.use_cache = False
    attention = select_attention(config.model, model_config, device, precision=PRECISION)
    with init_empty_weights(include_buffers=False):
        model = LlamaForCausalLM._from_config(model_config, dtype=model_config.dtype, attn_implementation=attention)
    torch.manual_seed(0)
    values = {}
    for weight in model.parameters():
        if weight.shape not in values:
            mean = float(weight.ndim == 1)  # of a norm
            values[weight.shape] = torch.empty(weight.shape, dtype=weight.dtype).normal_(mean, 0.02)
    model.load_state_dict({name: values[weight.shape] for name, weight in model.named_parameters()}, assign=True)
    return model


def measure(config: TrainConfig, device: torch.device) -> dict[str, float]:
    """Takes steps on one rank as a worker does. Returns its memory, and the duration of the last step."""
    measure_memory(device)  # begins to measure the peak
    module = make_module(build_random_model(config, device), config, device, PRECISION).train()
    strategy = build_strategy(
        config,
        module,
        lambda trainable: build_optimizer(trainable, config.optimizer),
        device,
        precision=PRECISION,
    )
    lisa = None
    if config.training.method == "lisa":
        lisa = Lisa(config)
    rng = np.random.default_rng(strategy.rank)
    shape = (count_micro_batches(config), config.max_seq_len)
    for step in range(4 if lisa else 2):  # the second step has optimizer state
        interval, position = divmod(step, config.lisa.interval_steps)
        if lisa and position == 0:
            strategy.train_only(lisa.select_parameters(module, interval))
        rows = rng.integers(3, module.model.config.vocab_size, shape, dtype=np.int32)
        batches = [collate([row], [np.ones(len(row), bool)]) for row in rows]
        started = time.perf_counter()
        train_step(strategy, batches, max_grad_norm=1.0, precision=PRECISION, step=step + 1)
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        step_s = time.perf_counter() - started
    memory = measure_memory(device)
    return {
        "measured_gib": round(memory.get("device_peak_gib", 0.0), 2),
        "reserved_gib": round(memory.get("device_reserved_gib", 0.0), 2),
        "process_host_gib": round(memory["host_gib"], 2),
        "step_s": round(step_s, 2),
    }


def measure_on_ranks(name: str, folder: Path) -> dict[str, float]:
    """Runs a case in a process for each GPU. Returns the result of rank 0."""
    command = [sys.executable, __file__, "--only", name, "--folder", str(folder), *["--rehearse"] * IS_REHEARSAL]
    ranks = [subprocess.Popen([*command, "--rank", str(rank)]) for rank in range(CASES[name].num_gpus)]
    try:
        while None in (codes := [rank.poll() for rank in ranks]) and not any(codes):
            time.sleep(0.2)
    finally:
        for rank in ranks:  # after an error of one rank, the others would wait for it
            rank.kill()
            rank.wait()
    if any(codes):
        raise RuntimeError(f"the ranks ended with the codes {codes}")
    return dict(json.loads((folder / "0.json").read_text()))


def run_rank(case: Case, folder: Path, rank: int) -> None:
    """Measures a case as one of its ranks, and writes the result to the folder."""
    device = torch.device("cpu") if IS_REHEARSAL else torch.device("cuda", rank)
    if not IS_REHEARSAL:
        torch.cuda.set_device(device)
    store = dist.FileStore(str(folder / "store"), case.num_gpus)
    dist.init_process_group("gloo" if IS_REHEARSAL else "nccl", store=store, rank=rank, world_size=case.num_gpus)
    (folder / f"{rank}.json").write_text(json.dumps(measure(make_config(case, folder, TOKENS), device)))
    dist.destroy_process_group()


def run_case(name: str, folder: Path) -> dict[str, float | str | None]:
    """Returns the planned and the measured numbers of a case, or the reason for which it is skipped or has failed."""
    case = CASES[name]
    use_gpu = pretended_gpu if IS_PRETENDED else nullcontext
    with use_gpu():
        gc.collect()
        torch.cuda.empty_cache()
        gpu_bytes = torch.cuda.get_device_properties(0).total_memory
        num_gpus = case.num_gpus if IS_REHEARSAL else torch.cuda.device_count()
    write_model_config(case.model, folder)
    tokens = TOKENS
    if case.goal_gib is None:
        tokens = find_longest_row(case, folder, USABLE * gpu_bytes, USABLE * psutil.virtual_memory().available)
    config = make_config(case, folder, tokens)
    planned = plan(config)
    result: dict[str, float | str | None] = {
        "tokens": tokens,
        "goal_gib": case.goal_gib,
        "planned_gib": round(planned.peak / GIB, 2),
        "planned_host_gib": round(planned.host / GIB, 2),
    }
    if case.num_gpus > num_gpus or planned.peak > gpu_bytes:
        return result | {"skipped": f"needs {case.num_gpus} GPUs with the planned memory"}
    try:
        if case.num_gpus > 1:
            return result | measure_on_ranks(name, folder)
        if IS_REHEARSAL and config.method.quantized:  # the weights of bitsandbytes cannot be on a pretended GPU
            return result | measure(config, torch.device("cpu"))
        with use_gpu():
            return result | measure(config, torch.device("cuda", 0))
    except Exception as error:  # the other cases may still work
        return result | {"error": f"{type(error).__name__}: {error}"[:500]}


def main() -> None:
    """Prints the result of each case. Exits with an error if one has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(CASES), help=", ".join(CASES))
    parser.add_argument("--rehearse", action="store_true", help="without a GPU, with tiny models")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not IS_REHEARSAL and not torch.cuda.is_available():
        parser.error("there is no GPU here; --rehearse checks the program without one")
    if options.rank is not None:
        run_rank(CASES[options.only], options.folder, options.rank)
        return
    failed = []
    for name in options.only.split(","):
        with tempfile.TemporaryDirectory() as folder:
            result = run_case(name, Path(folder))
        print(json.dumps({"measurement": name, **result}), flush=True)
        if "error" in result:
            failed.append(name)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
