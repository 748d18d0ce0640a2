"""Full-size models that have no weights, and GPUs of any size, for planning."""

from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

from raylm.cluster.hardware import Gpu
from raylm.config.train import TrainConfig
from raylm.training.planning.hardware import Machines
from raylm.training.planning.search import LayoutEstimate
from tests.support.machines import describe_machines
from tests.support.model_sizes import GIB

LLAMA_3_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}
FULL = "method=full"
GRPO = ("objective=grpo", "rewards=r.py:f", "rollout.max_tokens=512", "max_seq_len=1024")
Describe = Callable[..., TrainConfig]


def cards(gib: float, *gpus_by_node: int, host_gib: float = 1024) -> Machines:
    return describe_machines(Gpu("card", round(gib * GIB)), *gpus_by_node, host_gib=host_gib)


def get_choice(estimate: LayoutEstimate) -> tuple[int, str, int]:
    return estimate.config.cluster.max_workers, estimate.config.strategy, estimate.config.training.micro_batch_limit


def save_without_weights(config: LlamaConfig, folder: Path) -> Path:
    config.save_pretrained(folder)
    save_file({"only": torch.zeros(1, dtype=torch.bfloat16)}, folder / "model.safetensors")
    return folder
