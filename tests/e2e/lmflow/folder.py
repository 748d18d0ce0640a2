"""The folder of an LMFlow user, with tiny models and datasets.

The path of a model is its hub id, so the commands of the page find it without a change, and without the network.
"""

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from PIL import Image

from examples.vision.tiny import build_model as build_vision_model
from tests.e2e.documentation import ROOT, read_files
from tests.evaluation.task_rows import ROWS as TASK_ROWS
from tests.serving.lora.support import build_adapter
from tests.support.conversations import write_conversations
from tests.support.tiny_model import build_tokenizer, set_default_sampling

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

PAGE = ROOT / "docs" / "from-lmflow.md"
LLAMA_2 = "meta-llama/Llama-2-7b-hf"
LLAMA_3 = "meta-llama/Meta-Llama-3-8B"
GALACTICA = "facebook/galactica-1.3b"
VISION_MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
NUM_LAYERS = 3
ANSWERS = {"who are you?": "the answer is yes.", "hello": "hello world"}
NUM_STEPS = 30
"""Steps of an epoch of Alpaca. LISA's second interval starts after 20."""
CHINESE = "大型语言模型的微调"
DIALOGS = [{"input": question, "output": answer} for question, answer in ANSWERS.items()]
# The settings of LMFlow's file.
_ZERO_3 = {
    "fp16": {"enabled": "auto", "loss_scale": 0, "loss_scale_window": 1000, "initial_scale_power": 16},
    "bf16": {"enabled": "auto"},
    "zero_optimization": {
        "stage": 3,
        "offload_optimizer": {"device": "cpu"},
        "sub_group_size": 1e9,
        **dict.fromkeys(("overlap_comm", "contiguous_gradients", "stage3_gather_16bit_weights_on_model_save"), True),
        **dict.fromkeys(("reduce_bucket_size", "stage3_prefetch_bucket_size"), "auto"),
        **dict.fromkeys(("stage3_max_live_parameters", "stage3_max_reuse_distance"), 2e10),
        "stage3_param_persistence_threshold": "auto",
    },
    **dict.fromkeys(("gradient_accumulation_steps", "gradient_clipping"), "auto"),
    **dict.fromkeys(("train_batch_size", "train_micro_batch_size_per_gpu"), "auto"),
    "steps_per_print": 2000,
    "wall_clock_breakdown": False,
}


def build_folder(folder: Path) -> None:
    """Writes the files that the page shows, and all models and datasets that it names."""
    for name, text in read_files(PAGE).items():
        # At this rate, random weights learn ANSWERS in one epoch.
        (folder / name).write_text(re.sub(r"learning_rate: \S+", "learning_rate: 3.0e-3", text))
    _write_json(folder / "configs/deepspeed/zero3.json", _ZERO_3)
    _write_datasets(folder / "data")
    _write_tasks(folder / "tasks")
    _build_models(folder)
    Image.new("RGB", (32, 32), "red").save(folder / "photo.png")


def _write_datasets(folder: Path) -> None:
    """Writes a dataset of each of LMFlow's four types."""
    write_conversations(folder / "alpaca/train_conversation/train.json", list(ANSWERS.items()) * NUM_STEPS)
    write_conversations(folder / "alpaca/test_conversation/test.json", list(ANSWERS.items()))
    pairs = [
        {"chosen": _make_conversation(question, answer), "rejected": _make_conversation(question, "no")}
        for question, answer in ANSWERS.items()
    ]
    for name, kind, instances in [
        ("dpo-mix-7k/train", "paired_conversation", pairs * 6),
        ("wiki_zh_eval", "text_only", [{"text": f"{CHINESE} {CHINESE}"}] * 8),
        ("lmflow_chat_en_dialog_multiturn_single_nll_text2text", "text2text", DIALOGS),
    ]:
        _write_json(folder / name / "data.json", {"type": kind, "instances": instances})


def _make_conversation(question: str, answer: str) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]}


def _write_tasks(folder: Path) -> None:
    """Writes one row in the form of the hub for each task."""
    rows = {name: row for name, (row, *_) in TASK_ROWS.items()}
    rows["arc_challenge"] = rows["arc_easy"]
    rows["gsm8k"] = {"question": "What is 1 + 1?", "answer": "#### 2"}
    for name, row in rows.items():
        _write_json(folder / f"{name}.jsonl", row)


def _write_json(file: Path, value: object) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(value) + "\n")


def _build_models(folder: Path) -> None:
    """Each model has the architecture of the real one. As on the hub, only Qwen and SmolVLM have a chat template."""
    base = build_tokenizer()
    base.chat_template = None
    base.bos_token = "<|endoftext|>"
    llama_3 = build_tokenizer()
    llama_3.chat_template = None
    llama_3.add_special_tokens({"bos_token": "<|begin_of_text|>"})
    llama_3.add_tokens(["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"], special_tokens=True)
    qwen = build_tokenizer()
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)  # so that runs can be compared
    llama = {"intermediate_size": 128, "num_key_value_heads": 1, "max_position_embeddings": 4096}
    for name in ("gpt2", "gpt2-xl"):
        _build_model(folder / name, "gpt2", base, **no_dropout)
    _build_model(folder / GALACTICA, "opt", base, ffn_dim=128, word_embed_proj_dim=64)
    _forget_special_tokens(folder / GALACTICA)
    _build_model(folder / LLAMA_3, "llama", llama_3, **llama)
    _build_model(folder / LLAMA_2, "llama", base, **llama, initializer_range=0.1)
    for name in ("Qwen/Qwen1.5-1.8B", "Qwen/Qwen2-0.5B"):
        _build_model(folder / name, "qwen2", qwen, **llama, initializer_range=0.1)
    set_default_sampling(build_vision_model(folder / VISION_MODEL))
    build_adapter(folder / "output_models/lora", folder / "Qwen/Qwen1.5-1.8B", seed=2)


def _forget_special_tokens(folder: Path) -> None:
    """Only config.json names the start and end token afterwards."""
    _write_json(folder / "tokenizer_config.json", {"tokenizer_class": "PreTrainedTokenizerFast"})


def _build_model(folder: Path, model_type: str, tokenizer: "PreTrainedTokenizerBase", **settings: float) -> None:
    """Writes a model whose attention heads have 32 dimensions, the minimum of vLLM on CPUs."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    config = AutoConfig.for_model(
        model_type,
        vocab_size=len(tokenizer),
        hidden_size=64,
        num_attention_heads=2,
        num_hidden_layers=NUM_LAYERS,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        **settings,
    )
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    set_default_sampling(folder)
