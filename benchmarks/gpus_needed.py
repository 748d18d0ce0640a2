"""Computes the minimum number of 80 GB GPUs for each method and model size with the planner of `raylm plan`.

    python benchmarks/gpus_needed.py [8B 32B 70B]

Needs no weights and no GPU. Settings: Llama shapes, AdamW, bf16, gradient checkpointing, and rows of 4,096 tokens, half
of them with loss. The number in parentheses is the GiB used on each GPU. The last line of stdout is one JSON object.
"""

import json
import sys
import tempfile
from functools import cache
from pathlib import Path

GIB = 2**30
USABLE_GIB = 75
BATCH_SIZE = 64
"""Each row fills a pass, so fewer GPUs than this accumulate gradients."""
SIZES = {  # hidden size, size of the MLP, blocks, heads, vocabulary
    "8B": (4096, 14336, 32, 32, 128256),
    "32B": (5120, 25600, 64, 64, 151936),
    "70B": (8192, 28672, 80, 64, 128256),
}
METHODS = {"full": "fsdp", "lisa": "fsdp", "lora": "fsdp", "qlora": "fsdp"}


def write_model(folder: Path, size: str) -> None:
    """Writes a configuration, and a file that says only that weights are stored in bf16."""
    import torch
    from safetensors.torch import save_file
    from transformers import LlamaConfig

    hidden, inner, blocks, heads, vocabulary = SIZES[size]
    LlamaConfig(
        hidden_size=hidden,
        intermediate_size=inner,
        num_hidden_layers=blocks,
        num_attention_heads=heads,
        num_key_value_heads=8,
        head_dim=128,
        vocab_size=vocabulary,
        max_position_embeddings=8192,
        architectures=["LlamaForCausalLM"],
    ).save_pretrained(folder)
    save_file({"only": torch.zeros(1, dtype=torch.bfloat16)}, folder / "model.safetensors")


def gpus_needed(folder: Path, method: str) -> str:
    """Returns the number of GPUs and the GiB on each."""
    from raylm.config.load import load_config
    from raylm.config.train import TrainConfig
    from raylm.models.structure import get_decoder_blocks
    from raylm.training.planning.estimate import build_meta_module
    from raylm.training.planning.memory import _estimate_memory
    from raylm.training.planning.trace import TracedMemory, trace_micro_batch

    def config_of(gpus: int) -> TrainConfig:
        training = {"method": method, "precision": "bf16", "gradient_checkpointing": True}
        training["strategy"] = METHODS[method] if gpus > 1 else "single"
        data = {"train": "unused", "max_seq_len": 4096}
        cluster = {"num_workers": gpus}
        return load_config(
            TrainConfig,
            {
                "optimizer.learning_rate": 2e-5,
                "model": {"path": str(folder)},
                "data": data,
                "training": training,
                "cluster": cluster,
            },
        )

    module, _ = build_meta_module(config_of(2), "bf16")
    blocks = list(get_decoder_blocks(module.model))

    @cache
    def trace(scattered: bool, accumulated: bool, converted: bool) -> TracedMemory:
        parts = [parameter for block in blocks for parameter in block.parameters()] if scattered else ()
        sizes = {"tokens": 4096, "loss_tokens": 2048, "sequences": 4}
        options = {"accumulated": accumulated, "scattered": parts, "converted": converted}
        return trace_micro_batch(module, **sizes, precision="bf16", **options)

    for gpus in (1, 2, 4, 8, 16, 32, 64):
        options = {"on_gpu": True, "chosen": True, "accumulated": gpus < BATCH_SIZE}
        peak = _estimate_memory(config_of(gpus), module, blocks, trace, {}, precision="bf16", **options).peak / GIB
        if peak < USABLE_GIB:
            return f"{gpus} ({peak:.0f})"
    return "more than 64"


def main() -> None:
    sizes = sys.argv[1:] or list(SIZES)
    found: dict[str, dict[str, str]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        for size in sizes:
            write_model(Path(scratch) / size, size)
            for method in METHODS:
                found.setdefault(size, {})[method] = gpus_needed(Path(scratch) / size, method)
                print(size, method, found[size][method], flush=True)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
