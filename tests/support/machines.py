"""Popular models, machines and a typical dataset, described without having any of them."""

import json
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch

from raylm.cluster.hardware import Gpu
from raylm.cluster.placement import Node
from raylm.config.data import SourceConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import PackingOptions, count_computed_tokens, plan_micro_batches
from raylm.data.detection.resolve import SourceFile
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.row_tokenizer import TOKENS_SCHEMA
from raylm.data.tokenization.table import TokenTable, gather_examples
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.storage.safetensors_header import encode_header
from raylm.training.data.steps import choose_steps, plan_order
from raylm.training.data.workload import Workload
from raylm.training.launch.nodes import plan_resources
from raylm.training.planning.hardware import Machines, select_machines
from raylm.training.planning.memory import Memory
from raylm.training.planning.search import LayoutEstimate
from tests.support.exact_memory import trace_memory
from tests.support.model_sizes import CONFIGS, GIB, Settings, describe_text

T4 = Gpu("T4", round(14.6 * GIB), (7, 5))
RTX_4090 = Gpu("RTX 4090", round(23.5 * GIB), (8, 9))
A100 = Gpu("A100", round(39.4 * GIB), (8, 0))
H100 = Gpu("H100", 79 * GIB, (9, 0))
_TIED = {"tie_word_embeddings": True}
_SIGLIP = {"hidden_size": 1152, "intermediate_size": 4304, "num_hidden_layers": 27, "num_attention_heads": 16}
MODELS: dict[str, Settings] = {
    "Qwen3 0.6B": {"model_type": "qwen3", **describe_text(151936, 1024, 3072, 28, 16, 8, 128), **_TIED},
    "Qwen3 4B": {"model_type": "qwen3", **describe_text(151936, 2560, 9728, 36, 32, 8, 128), **_TIED},
    "Llama 8B": CONFIGS["meta-llama/Llama-3.1-8B-Instruct"],
    "Qwen3 8B": {"model_type": "qwen3", **describe_text(151936, 4096, 12288, 36, 32, 8, 128)},
    "Gemma 3 12B": {
        "model_type": "gemma3",
        "text_config": {**describe_text(262208, 3840, 15360, 48, 16, 8, 256), "sliding_window": 1024},
        "vision_config": {**_SIGLIP, "image_size": 896, "patch_size": 14, "vision_use_head": False},
    },
    "gpt-oss-20b": CONFIGS["openai/gpt-oss-20b"],
    "Qwen3 32B": {"model_type": "qwen3", **describe_text(151936, 5120, 25600, 64, 64, 8, 128)},
    "Llama 70B": {"model_type": "llama", **describe_text(128256, 8192, 28672, 80, 64, 8, 128)},
}
_SAMPLE_ROWS = 1000


def describe_machines(gpu: Gpu, *gpus_by_node: int, host_gib: float = 1024) -> Machines:
    """Returns idle nodes with this many GPUs each."""
    return Machines(gpu, gpus_by_node, gpus_by_node, round(host_gib * GIB))


def describe_online_machines(config: TrainConfig, gpu: Gpu, *gpus_by_node: int) -> Machines:
    """Returns idle nodes as a run with engines sees them. Raises ClusterError if Ray couldn't schedule it."""
    nodes = [Node({"CPU": 64, "GPU": count}) for count in gpus_by_node]
    machines = select_machines(config, describe_machines(gpu, *gpus_by_node), nodes, use_gpu=True)
    return replace(machines, engine_gpu_share=plan_resources(config, nodes).engine_gpu_share)


def describe_run(model: Settings, folder: Path, *overrides: str) -> TrainConfig:
    """Writes a model's config.json, and returns a run with default settings."""
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps({"max_position_embeddings": 131072, **model}))
    settings = {"model.path": str(folder), "data.train": "unused.jsonl"}
    return load_config(TrainConfig, settings, overrides)


def write_model(folder: Path, config: Settings, gib: int) -> str:
    """Writes the weights as a sparse file, which takes no disk space. A server's plan would hash all of it."""
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    with (folder / "model.safetensors").open("wb") as file:
        file.write(encode_header({"w": {"dtype": "U8", "shape": [gib * 2**20, 1024], "data_offsets": [0, gib * GIB]}}))
        file.truncate(file.tell() + gib * GIB)
    return str(folder)


def describe_workload(config: TrainConfig, num_rows: int = 50_000, *, longest: int = 1000) -> Workload:
    """Returns conversations like Alpaca's: 190 tokens on average, of which 70% are trained."""
    table = _make_sample(longest)
    scale = num_rows / _SAMPLE_ROWS
    return Workload(table, plan_order(choose_steps(config, table, scale=scale), table, scale=scale), is_complete=True)


def describe_prefixed_workload(config: TrainConfig, *, num_shared: int, length: int) -> Workload:
    """Returns 64 rows of equal length, whose first `num_shared` tokens are the same."""
    table = _make_table([[0] * num_shared + [index] * (length - num_shared) for index in range(1, 65)])
    return Workload(table, plan_order(choose_steps(config, table), table), is_complete=True)


def plan_step_tokens(estimate: LayoutEstimate, workload: Workload, num_steps: int) -> np.ndarray:
    """Packs some steps as the workers would, and returns the token counts: (micro-batches per worker, workers)."""
    options = PackingOptions(estimate.config.training.micro_batch_limit, world_size=estimate.memory.workers)
    tokens = []
    for rows in np.arange(num_steps * workload.order.global_batch_size).reshape(num_steps, -1):
        step = gather_examples(workload.table, rows)
        tokens += [count_computed_tokens(step, planned) for planned in plan_micro_batches(step, options)]
    return np.reshape(tokens, (-1, options.world_size))


def trace_exactly(estimate: LayoutEstimate, workload: Workload) -> Memory:
    """Returns a choice's memory without the planner's scaling."""
    config = resolve_checkpointing(estimate.config, torch.device("cuda"))
    shape = workload.describe_micro_batch(config)
    return trace_memory(config, shape, precision=estimate.estimator.precision, accumulated=workload.accumulates(config))


@cache
def _make_sample(longest: int) -> TokenTable:
    lengths = np.random.default_rng(0).lognormal(5.05, 0.65, _SAMPLE_ROWS).astype(int).clip(10, min(longest, 1000))
    lengths[0] = longest
    return _make_table([[index] * length for index, length in enumerate(lengths.tolist())])


def _make_table(sequences: list[list[int]]) -> TokenTable:
    rows = []
    for index, ids in enumerate(sequences):
        mask = np.arange(len(ids)) > 0.3 * len(ids)
        head = {"file": 0, "index": index, "line": 0, "first": 0, "reason": "", "digest": index, "prompt": 0}
        rows.append({**head, "length": len(ids), "loss_tokens": mask.sum(), "input_ids": ids, "loss_mask": mask})
    return make_table([pa.Table.from_pylist(rows, TOKENS_SCHEMA)], [SourceFile("a")], [SourceConfig(path="a")])[0]
