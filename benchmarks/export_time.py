"""Compares the time to export a LoRA run with plainly merging and writing it, at Llama 3 8B's width.

    python benchmarks/export_time.py [--blocks 4] [--rounds 3]

The model has random bf16 weights, and its vocabulary shrinks with the number of blocks, so four blocks are an eighth of
the 8B model in every part. There are two runs: bf16 keeps the ordinary update, while the small one needs fp16, and so
a forward pass that looks for overflows.
Neither side's time includes imports or waiting for the disk. The last line of stdout is one JSON object.
"""

import argparse
import json
import shutil
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, LlamaConfig, PreTrainedTokenizerBase

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, take_turns
from raylm.config.train import TrainConfig
from raylm.exporting.read_back import load_memory_mapped
from raylm.models.prepare import prepare_model
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from tests.support.tiny_model import build_tokenizer

RANK = 16
ALPHA = 32
WEIGHTS_PER_FILE = 80
UPDATES = {"ordinary update": (1e-2, "bf16"), "small update": (3e-4, "fp16")}
"""The standard deviation of LoRA's B matrices, and the dtype that the export must choose."""


def write_base(folder: Path, num_blocks: int, tokenizer: PreTrainedTokenizerBase) -> None:
    """Writes the base model one file at a time, so it doesn't have to fit in memory."""
    config = LlamaConfig(
        dtype="bfloat16",
        hidden_size=4096,
        intermediate_size=14336,
        num_key_value_heads=8,
        num_hidden_layers=num_blocks,
        vocab_size=128256 * num_blocks // 32,
    )
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    values = (0.02 * torch.randn(max(weight.numel() for weight in model.parameters()))).bfloat16()
    weights = {
        name: values[: weight.numel()].view(weight.shape) if weight.ndim > 1 else torch.ones_like(weight, device="cpu")
        for name, weight in model.named_parameters()
    }
    weights["lm_head.weight"] = weights["lm_head.weight"].clone()
    weights["lm_head.weight"][len(tokenizer) :] = 0  # so that greedy decoding picks tokens that have a text
    config.update({"architectures": [type(model).__name__], "eos_token_id": tokenizer.eos_token_id})
    config.save_pretrained(folder)
    files = {}
    for start in range(0, len(weights), WEIGHTS_PER_FILE):
        shard = {name: weights[name].clone() for name in list(weights)[start : start + WEIGHTS_PER_FILE]}
        file = f"model-{start:05}.safetensors"
        save_file(shard, folder / file, {"format": "pt"})
        files |= dict.fromkeys(shard, file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    tokenizer.save_pretrained(folder)


def write_run(base: Path, run: Path, deviation: float) -> None:
    """Writes a run whose checkpoint has a random adapter, since training would take minutes."""
    settings = {
        "model": {"path": str(base)},
        "data": {"train": "unused.jsonl"},
        "training": {"method": "lora"},
        "lora": {"rank": RANK, "alpha": ALPHA},
    }
    config = TrainConfig.model_validate(settings)
    model = prepare_model(load_memory_mapped(config.model, None), config)
    ranges = {}
    for name, weight in LossModule(model).named_trainable_parameters():
        values = deviation * torch.randn(weight.shape) if "lora_B" in name else weight.detach().float()
        ranges[f"model/{name}"] = TensorRange(values.flatten(), 0, tuple(weight.shape))
    run.mkdir()
    (run / "config.yaml").write_text(json.dumps(settings))
    CheckpointWriter(run / "checkpoints", asynchronous=False).save(ranges, CheckpointMeta(1))


def time_export(run: Path, dtype: str) -> float:
    """Returns the seconds that raylm takes to write and check the adapter and the merged model."""
    started = time.perf_counter()
    result = raylm.export(run)
    seconds = time.perf_counter() - started
    assert result.dtype == dtype, result
    shutil.rmtree(run / "export")
    return seconds


def time_plain_merge(base: Path, run: Path) -> float:
    """Returns the seconds it takes to merge the run's adapter and write the weights, without any checks."""
    with tempfile.TemporaryDirectory() as output:
        started = time.perf_counter()
        adapter = load_file(run / "adapter/adapter_model.safetensors")
        for file in base.glob("*.safetensors"):
            weights = load_file(file)
            for name, weight in weights.items():
                layer = f"base_model.model.{name.removesuffix('.weight')}"
                if f"{layer}.lora_A.weight" in adapter:
                    factors = (adapter[f"{layer}.lora_B.weight"], adapter[f"{layer}.lora_A.weight"])
                    weights[name] = weight.float().addmm_(*factors, alpha=ALPHA / RANK).to(weight.dtype)
            save_file(weights, Path(output, file.name))
        return time.perf_counter() - started


def main() -> None:
    """Times both exports and the plain merge in turns."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--blocks", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    options = parser.parse_args()
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as scratch:
        base = Path(scratch, "base")
        write_base(base, options.blocks, build_tokenizer())
        sides = {}
        for name, (deviation, dtype) in UPDATES.items():
            run = Path(scratch, dtype)
            write_run(base, run, deviation)
            sides[name] = partial(time_export, run, dtype)
        sides["plain merge"] = partial(time_plain_merge, base, run)
        seconds = take_turns(sides, options.rounds)
    plain = statistics.median(seconds["plain merge"])
    ratios = {f"export / plain merge, {name}": statistics.median(seconds[name]) / plain for name in UPDATES}
    print(json.dumps({**ratios, "rounds": {"seconds": seconds}}))


if __name__ == "__main__":
    main()
