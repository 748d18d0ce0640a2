"""Memory that a sharded run needs to load a model, to resume and to export it.

Four ranks on CPUs shard a Llama of 300M parameters with FSDP2. The peak is the highest anonymous memory of a rank (what
a GPU would hold as well) above the value after a tiny model was loaded the same way. The last line of stdout is one
JSON object.

The rank's weights are its shard in fp32. Rank 0 exports the model in bf16; with DoRA, it also merges an adapter. QLoRA
is measured with a quarter of the layers. DeepSpeed's ZeRO-3 is measured until its engine starts, which keeps one more
shard, for gradients. Planned peaks are those that `raylm plan` predicts.

    python benchmarks/large_models.py [--ranks 4] [--layers 24]
"""

import argparse
import gc
import json
import multiprocessing
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
import benchmarks  # noqa: F401  (ignores running Ray clusters)
import raylm

MIB = 2**20


class Peak:
    """Highest anonymous memory of this process within a block, in MiB above that at its start."""

    def __enter__(self) -> "Peak":
        gc.collect()
        self._start = self._highest = _anonymous_mib()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()
        return self

    def _watch(self) -> None:
        while not self._is_over.wait(0.003):
            self._highest = max(self._highest, _anonymous_mib())

    def __exit__(self, *_: Any) -> None:
        self._is_over.set()
        self._thread.join()
        self.mib = self._highest - self._start
        self.kept_mib = _anonymous_mib() - self._start


def _anonymous_mib() -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("RssAnon", "RssShmem"))) / 1024


def make_model(folder: Path, layers: int) -> Path:
    """A random Llama in bf16, in files of 100 MB."""
    import torch
    from tokenizers import Tokenizer
    from tokenizers.models import BPE
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    config = LlamaConfig(
        vocab_size=16000,
        hidden_size=1024,
        intermediate_size=2816,
        num_hidden_layers=layers,
        num_attention_heads=16,
        num_key_value_heads=8,
    )
    LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained(folder, max_shard_size="100MB")
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(BPE({"a": 0}, [])), eos_token="a")
    tokenizer.save_pretrained(folder)
    return folder


def config_of(name: str, ranks: int, folder: Path, strategy: str = "fsdp", method: str = "full") -> Any:
    """The configuration of a sharded run."""
    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig

    tree: dict[str, Any] = {
        "optimizer.learning_rate": 2e-5,
        "model": {"path": str(folder / name)},
        "data": {"train": str(folder / "data.jsonl")},
        "cluster": {"num_workers": ranks},
    }
    if method == "dora":
        method = "lora"
        tree["lora"] = {"use_dora": True}
    training = {"strategy": strategy, "method": method, "precision": "fp32", "global_batch_size": ranks}
    return load_config(TrainConfig, {**tree, "training": training})


def load_module(config: Any) -> Any:
    """Returns the model of a run on the CPU, as a strategy gets it."""
    import torch

    from raylm.objectives.build import make_module
    from raylm.objectives.load import load_weights
    from raylm.objectives.roles import make_policy_use

    cpu = torch.device("cpu")
    return make_module(load_weights(make_policy_use(config), cpu, "fp32"), config, cpu, "fp32")


def join(rank: int, ranks: int, store: Path) -> None:
    """Makes this process a rank."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(str(store), ranks), rank=rank, world_size=ranks)


def run_zero_rank(rank: int, ranks: int, folder: Path) -> tuple[float, ...]:
    """Loads for ZeRO-3 and starts DeepSpeed's engine, measured one after the other."""
    import torch
    import torch.distributed as dist

    from raylm.config.deepspeed import build_deepspeed_config
    from raylm.optim.build import build_optimizer
    from raylm.training.strategies.deepspeed import DeepspeedStrategy

    join(rank, ranks, folder / "zero-store")
    cpu = torch.device("cpu")
    for name in ("tiny", "model"):
        config = config_of(name, ranks, folder, "deepspeed")
        until_engine = ExitStack()
        loading = until_engine.enter_context(Peak())
        starting = Peak()

        class Measured(DeepspeedStrategy):
            def _start_engine(self, until_engine: ExitStack = until_engine, starting: Peak = starting) -> None:
                until_engine.close()
                with starting:
                    super()._start_engine()

        module = load_module(config)
        section = build_deepspeed_config(config, hidden_size=1024, precision="fp32")
        strategy = Measured(module, lambda named, c=config: build_optimizer(named, c.optimizer), cpu, section)
    share = sum(p.ds_tensor.nbytes for p in strategy.module.parameters()) / MIB
    dist.barrier()
    return rank, loading.mib, share, starting.mib, starting.kept_mib


def run_rank(rank: int, ranks: int, folder: Path) -> tuple[float, ...]:
    """Loads, trains a step, writes a checkpoint, and resumes from it."""
    import numpy as np
    import torch
    import torch.distributed as dist

    from raylm.data.batching.batch import collate
    from raylm.exporting.checkpoint import export_checkpoint
    from raylm.optim.build import build_optimizer
    from raylm.runs.checkpoints.layout import CheckpointMeta, list_checkpoints, read_meta
    from raylm.runs.checkpoints.reader import SavedState
    from raylm.runs.checkpoints.writer import CheckpointWriter
    from raylm.runs.run_dir import RunDir
    from raylm.training.step import train_step
    from raylm.training.strategies.fsdp import FsdpStrategy

    join(rank, ranks, folder / "store")
    cpu = torch.device("cpu")

    def load(name: str, method: str = "full") -> FsdpStrategy:
        config = config_of(name, ranks, folder, method=method)
        module = load_module(config)
        return FsdpStrategy(module, lambda named: build_optimizer(named, config.optimizer), cpu, config.fsdp)

    def step(strategy: FsdpStrategy) -> None:
        batch = collate([np.arange(16, dtype=np.int32)], [np.ones(16, bool)])
        train_step(strategy, [batch], max_grad_norm=1.0, precision="fp32", step=1)

    def save(strategy: FsdpStrategy, name: str) -> Path:
        writer = CheckpointWriter(folder / name, rank=rank, world_size=ranks, asynchronous=False)
        dist.barrier()  # on rank 0, it has deleted incomplete checkpoints
        writer.save(strategy.collect_ranges(), CheckpointMeta(1))
        writer.wait()
        dist.barrier()
        return list_checkpoints(folder / name)[-1]

    def export(path: Path, method: str) -> float:
        with Peak() as exporting:
            if rank == 0:
                export_checkpoint(config_of("model", ranks, folder, method=method), RunDir(folder), path)
        dist.barrier()
        return exporting.mib

    step(load("tiny"))
    with Peak() as loading:
        strategy = load("model")
    share = sum(p.to_local().nbytes for p in strategy.module.parameters()) / MIB
    step(strategy)
    path = save(strategy, "full")
    del strategy
    strategy = load("model")
    with Peak() as resuming:
        strategy.load_state(SavedState(path, read_meta(path)))
    del strategy
    exported = export(path, "full"), export(save(load("model", "dora"), "dora"), "dora")
    return rank, loading.mib, share, resuming.mib + share, *exported  # resuming finds the weights loaded


def run_qlora_rank(rank: int, ranks: int, folder: Path) -> tuple[float, ...]:
    """Loads and quantizes for QLoRA. The model is smaller, because quantizing on CPUs is slow."""
    import torch
    import torch.distributed as dist

    from raylm.optim.build import build_optimizer
    from raylm.training.strategies.fsdp import FsdpStrategy

    join(rank, ranks, folder / "qlora-store")
    cpu = torch.device("cpu")
    for name in ("tiny", "smaller"):
        config = config_of(name, ranks, folder, method="qlora")
        with Peak() as loading:
            module = load_module(config)
            FsdpStrategy(module, lambda named, c=config: build_optimizer(named, c.optimizer), cpu, config.fsdp)
    share = sum(p.to_local().nbytes for p in module.parameters()) / MIB
    dist.barrier()
    return rank, loading.mib, share


def results_of(run: Callable[[int, int, Path], tuple[float, ...]], ranks: int, folder: Path) -> list[Any]:
    """What a function returns in a process for each rank."""
    with ProcessPoolExecutor(ranks, multiprocessing.get_context("spawn")) as pool:
        return list(pool.map(run, range(ranks), [ranks] * ranks, [folder] * ranks))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=4)
    parser.add_argument("--layers", type=int, default=24)
    options = parser.parse_args()
    os.environ |= {"MALLOC_MMAP_THRESHOLD_": "262144", "MALLOC_TRIM_THRESHOLD_": "262144"}  # freed memory is returned
    started = time.perf_counter()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        make_model(folder / "tiny", 1)
        make_model(folder / "model", options.layers)
        found = results_of(run_rank, options.ranks, folder)
        make_model(folder / "smaller", options.layers // 4)
        with_qlora = results_of(run_qlora_rank, options.ranks, folder)
        with_zero = results_of(run_zero_rank, options.ranks, folder)
        (folder / "data.jsonl").write_text('{"text": "aaaa"}')
        planned, planned_zero, planned_qlora, planned_dora = (
            raylm.plan(config_of(name, options.ranks, folder, *layout), memory_gib=64).chosen
            for name, *layout in (
                ("model", "fsdp"),
                ("model", "deepspeed"),
                ("smaller", "fsdp", "qlora"),
                ("model", "fsdp", "dora"),
            )
        )
    for rank, loading, share, resuming, *_ in found:
        print(f"rank {rank}: share {share:.0f} MiB; peak while loading {loading:.0f}, while resuming {resuming:.0f}")
    for rank, loading, share in with_qlora:
        print(f"rank {rank} with QLoRA: share {share:.0f} MiB; peak while loading {loading:.0f}")
    for rank, loading, share, starting, kept in with_zero:
        engine = f"{starting:.0f} more while the engine starts, of which it keeps {kept:.0f}"
        print(f"rank {rank} with ZeRO-3: share {share:.0f} MiB; peak while loading {loading:.0f}, {engine}")
    print(f"{time.perf_counter() - started:.0f} s")
    report = {
        "peak while loading / the rank's weights": max(loading / share for _, loading, share, *_ in found),
        "peak while resuming / the rank's weights and optimizer state": max(
            resuming / (3 * share) for _, _, share, resuming, *_ in found
        ),
        "peak while exporting, MiB": max(exporting for *_, exporting, _ in found),
        "peak while exporting with DoRA, MiB": max(exporting for *_, exporting in found),
        "peak while loading with ZeRO-3 / the rank's weights": max(
            loading / share for _, loading, share, *_ in with_zero
        ),
        "peak while loading with QLoRA / the rank's weights": max(loading / share for _, loading, share in with_qlora),
        "planned / measured peak, loading": planned.loading / MIB / max(loading for _, loading, *_ in found),
        "planned / measured peak, resuming": (planned.weights + planned.optimizer)
        / MIB
        / max(rank[3] for rank in found),
        "planned / measured peak, exporting": planned.exporting / MIB / max(exporting for *_, exporting, _ in found),
        "planned / measured peak, exporting with DoRA": planned_dora.exporting
        / MIB
        / max(exporting for *_, exporting in found),
        "planned / measured peak, loading with QLoRA": planned_qlora.loading
        / MIB
        / max(loading for _, loading, _ in with_qlora),
        "planned / measured peak, loading with ZeRO-3": planned_zero.loading
        / MIB
        / max(loading for _, loading, *_ in with_zero),
    }
    print(json.dumps({name: round(value, 3) for name, value in report.items()}))


if __name__ == "__main__":
    main()
