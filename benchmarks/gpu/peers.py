"""Trains with another tool: `python -m benchmarks.gpu.peers PEER METHOD MODEL FILE BATCH_SIZE [FILE BATCH_SIZE ...]`.

Each file gets a new trainer and one epoch. The steps are printed as JSON, with the names of raylm's metrics. All peers
load the model in bf16, and have raylm's default adapters. The tuned ones don't pad or recompute, and take a whole step
in one pass.
"""

import gc
import json
import sys
import tempfile
import time
from dataclasses import dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from benchmarks.steps.peers import TRL_DEFAULTS, TRL_TUNED

if TYPE_CHECKING:
    from datasets import Dataset
    from torch import Tensor, nn
    from transformers import Trainer

UNSLOTH = "Unsloth"
_PROJECTIONS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
_LORA = {"r": 16, "lora_alpha": 32, "lora_dropout": 0.0, "target_modules": _PROJECTIONS}
_DEFAULT_MICRO_BATCH_SIZE = 8
_MAX_LENGTH = 1024


@dataclass(frozen=True)
class Job:
    """What a peer trains. `arguments` are for SFTConfig."""

    model: str
    method: str
    rows: "Dataset"
    arguments: dict[str, Any]


def build_default_trl(job: Job) -> "Trainer":
    batch_size = job.arguments["per_device_train_batch_size"]
    micro_batch_size = min(batch_size, _DEFAULT_MICRO_BATCH_SIZE)
    return _build_trl(
        job,
        model_init_kwargs={"dtype": "bfloat16"},
        per_device_train_batch_size=micro_batch_size,
        gradient_accumulation_steps=batch_size // micro_batch_size,
    )


def build_tuned_trl(job: Job) -> "Trainer":
    """Uses Liger's kernels if they're installed, and PyTorch's FlashAttention, which needs no compiler."""
    import torch
    from transformers import AttentionInterface

    on_gpu = torch.cuda.is_available()
    AttentionInterface.register("packed", _attend_within_rows)
    trainer = _build_trl(
        job,
        model_init_kwargs={"dtype": "bfloat16", "attn_implementation": "packed" if on_gpu else "sdpa"},
        gradient_checkpointing=False,
        padding_free=True,
        max_length=None,
        use_liger_kernel=on_gpu and find_spec("liger_kernel") is not None,
    )
    for module in trainer.model.modules():
        module.cast_input_dtype_enabled = False  # PEFT would convert each adapter's input to fp32, and autocast back
    return trainer


def build_unsloth(job: Job) -> "Trainer":
    from trl import SFTConfig, SFTTrainer
    from unsloth import FastLanguageModel

    model, tokenizer = FastLanguageModel.from_pretrained(
        job.model, max_seq_length=_MAX_LENGTH, load_in_4bit=job.method == "qlora", use_gradient_checkpointing=False
    )
    model = FastLanguageModel.get_peft_model(model, use_gradient_checkpointing=False, **_LORA)
    config = SFTConfig(**job.arguments, gradient_checkpointing=False)
    return SFTTrainer(model=model, args=config, train_dataset=job.rows, processing_class=tokenizer)


PEERS = {TRL_DEFAULTS: build_default_trl, TRL_TUNED: build_tuned_trl, UNSLOTH: build_unsloth}


def _build_trl(job: Job, **changes: object) -> "Trainer":
    from peft import LoraConfig
    from transformers import BitsAndBytesConfig
    from trl import SFTConfig, SFTTrainer

    nf4 = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True, "bnb_4bit_compute_dtype": "bfloat16"}
    return SFTTrainer(
        job.model,
        SFTConfig(**job.arguments | changes),
        train_dataset=job.rows,
        quantization_config=BitsAndBytesConfig(load_in_4bit=True, **nf4) if job.method == "qlora" else None,
        peft_config=None if job.method == "full" else LoraConfig(task_type="CAUSAL_LM", **_LORA),
    )


def _attend_within_rows(
    module: "nn.Module", query: "Tensor", key: "Tensor", value: "Tensor", mask: None, **options: Any
) -> tuple["Tensor", None]:
    from torch.nn.attention.varlen import varlen_attn

    states = [tensor[0].transpose(0, 1).to(value.dtype) for tensor in (query, key, value)]
    starts = options["cu_seq_lens_q"]
    longest = options["max_length_q"]
    causal = {"scale": options["scaling"], "window_size": (-1, 0), "enable_gqa": True}
    return varlen_attn(*states, starts, starts, longest, longest, **causal)[None], None


def record_steps(trainer: "Trainer") -> list[dict[str, float]]:
    """Trains, and returns each step's end, loss, tokens without padding, and the peak memory so far."""
    import torch
    from transformers import TrainerCallback

    steps = []
    counts = []
    collate = trainer.data_collator
    passes = trainer.args.gradient_accumulation_steps

    def count_tokens(rows: list[dict[str, list[int]]]) -> object:
        counts.append(sum(len(row["input_ids"]) for row in rows))
        return collate(rows)

    class Recorder(TrainerCallback):
        def on_log(self, *_: object, logs: dict[str, float], **__: object) -> None:
            if "loss" not in logs:
                return
            step = {"time": time.time(), "train/loss": float(logs["loss"])}
            step["train/tokens"] = sum(counts[len(steps) * passes :][:passes])  # the loader reads ahead
            if torch.cuda.is_available():
                step["memory/device_peak_gib"] = torch.cuda.max_memory_allocated() / 2**30
            steps.append(step)

    trainer.data_collator = count_tokens
    trainer.add_callback(Recorder())
    trainer.train()
    return steps


def train(peer: str, method: str, model: str, file: str, batch_size: int) -> list[dict[str, float]]:
    import torch
    from datasets import Dataset

    with open(file) as lines:
        rows = Dataset.from_list([json.loads(line) for line in lines])
    gc.collect()  # the previous trainer
    if torch.cuda.is_available():
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    with tempfile.TemporaryDirectory() as output:
        arguments = {
            "output_dir": output,
            "use_cpu": not torch.cuda.is_available(),
            "bf16": True,
            "per_device_train_batch_size": batch_size,
            "num_train_epochs": 1,
            "logging_steps": 1,
            "logging_nan_inf_filter": False,  # it waits for the GPU after every pass
            "save_strategy": "no",
            "report_to": "none",
            "disable_tqdm": True,
        }
        return record_steps(PEERS[peer](Job(model, method, rows, arguments)))


def main() -> None:
    peer, method, model, *workloads = sys.argv[1:]
    sys.modules.update(dict.fromkeys(["vllm", "deepspeed"]))  # the peers would import them, which slows their start
    if peer == UNSLOTH:
        import unsloth  # noqa: F401  (it patches the other libraries, so it has to come first)
    pairs = zip(workloads[::2], workloads[1::2], strict=True)
    print(json.dumps([train(peer, method, model, file, int(batch_size)) for file, batch_size in pairs]))


if __name__ == "__main__":
    main()
