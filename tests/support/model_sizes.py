"""The sizes of published models as the content of config.json, and their planned memory. Nothing has weights."""

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

import torch

from raylm.config.train import TrainConfig
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.training.data.workload import MicroBatchShape
from raylm.training.planning.estimator import MemoryEstimator
from raylm.training.planning.memory import Memory

Settings = dict[str, Any]
GIB = 2**30


def describe_text(vocab: int, hidden: int, mlp: int, layers: int, heads: int, kv_heads: int, head: int) -> Settings:
    return {
        "vocab_size": vocab,
        "hidden_size": hidden,
        "intermediate_size": mlp,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "head_dim": head,
        "dtype": "bfloat16",
    }


def _describe_qwen_3_5(text: Settings, tower: Settings, *, value_heads: int, is_tied: bool) -> Settings:
    tying = {"tie_word_embeddings": is_tied}
    return {
        "model_type": "qwen3_5",
        "text_config": text
        | tying
        | {"linear_num_value_heads": value_heads, "linear_conv_kernel_dim": 4, "linear_num_key_heads": 16},
        "vision_config": tower | {"out_hidden_size": text["hidden_size"]},
        **tying,
    }


def _describe_gemma_4(text: Settings, *, audio_config: Settings | None = None, **settings: Any) -> Settings:
    """Every sixth layer has full attention with heads of 512 dimensions, which is the default of transformers. The
    towers have its default sizes too."""
    text_config = text | settings | {"final_logit_softcapping": 30.0}
    return {"model_type": "gemma4", "text_config": text_config, "vision_config": {}, "audio_config": audio_config}


CONFIGS = {
    "meta-llama/Llama-3.1-8B-Instruct": {"model_type": "llama", **describe_text(128256, 4096, 14336, 32, 32, 8, 128)},
    "Qwen/Qwen2.5-1.5B-Instruct": {
        "model_type": "qwen2",
        **describe_text(151936, 1536, 8960, 28, 12, 2, 128),
        "tie_word_embeddings": True,
    },
    "Qwen/Qwen3-30B-A3B": {
        "model_type": "qwen3_moe",
        **describe_text(151936, 2048, 6144, 48, 32, 4, 128),
        "num_experts": 128,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 768,
    },
    "openai/gpt-oss-20b": {
        "model_type": "gpt_oss",
        **describe_text(201088, 2880, 2880, 24, 64, 8, 64),
        "num_local_experts": 32,
        "quantization_config": {"quant_method": "mxfp4"},
    },
    "google/gemma-4-E4B-it": _describe_gemma_4(
        describe_text(262144, 2560, 10240, 42, 8, 2, 256), num_kv_shared_layers=18, audio_config={}
    ),
    "google/gemma-4-26B-A4B-it": _describe_gemma_4(
        describe_text(262144, 2816, 2112, 30, 16, 8, 256),
        enable_moe_block=True,
        num_experts=128,
        top_k_experts=8,
        moe_intermediate_size=704,
        attention_k_eq_v=True,
        num_global_key_value_heads=2,
        hidden_size_per_layer_input=0,
    ),
    "Qwen/Qwen3.5-4B": _describe_qwen_3_5(
        describe_text(248320, 2560, 9216, 32, 16, 4, 256),
        {"depth": 24, "hidden_size": 1024, "intermediate_size": 4096},
        value_heads=32,
        is_tied=True,
    ),
    "Qwen/Qwen3.5-27B": _describe_qwen_3_5(
        describe_text(248320, 5120, 17408, 64, 24, 4, 256),
        {"depth": 27, "hidden_size": 1152, "intermediate_size": 4304},
        value_heads=48,
        is_tied=False,
    ),
}


def write_config(name: str, folder: Path) -> Path:
    """Writes the config.json of a model of CONFIGS into a folder, and returns the folder."""
    (folder / "config.json").write_text(json.dumps(CONFIGS[name]))
    return folder


def plan_memory(config: TrainConfig) -> Memory:
    """Returns the memory of a GPU for the largest possible micro-batch in bf16, in which every token has a label."""
    config = resolve_checkpointing(config, torch.device("cuda"))
    training = config.training
    group_size = training.sequence_parallel_size
    tokens = max(training.micro_batch_limit, config.sequences_per_example * config.max_seq_len) // group_size
    num_groups = config.cluster.max_workers // group_size
    accumulated = training.global_batch_size == "auto" or training.global_batch_size > num_groups
    shape = MicroBatchShape(tokens, tokens, tokens)
    return MemoryEstimator(config, "bf16").estimate(config, shape, tokens=tokens, accumulated=accumulated, on_gpu=True)


class Needs(NamedTuple):
    """The host memory and disk space of a run."""

    host_gib: int
    disk_gib: int


def read_lisa_needs() -> Needs:
    """Returns what the comment of lisa_7b.yaml asks for. Planning it takes too long for the fast tests."""
    text = (Path(__file__).parents[2] / "examples/methods/lisa_7b.yaml").read_text()
    match = re.search(r"(\d+) GiB of host memory.* (\d+) GiB of disk space", text, re.DOTALL)
    assert match
    return Needs(*map(int, match.groups()))
