"""Tiny models that the tests of strategies share."""

from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from tests.support.tiny_model import build_tokenizer

BLOCK = 2 * 32 * 32 + 2 * 16 * 32 + 3 * 64 * 32
"""Elements of the matrices in a block of the tiny model."""
SEND_FP32 = {
    "ddp": [],
    "fsdp": ["fsdp.reduce_in_fp32=true"],
    "deepspeed": ["deepspeed.config={communication_data_type: fp32}"],
}
"""Strategy -> the settings that make a bf16 run send its gradients in fp32."""


def save_model_with_experts(folder: Path, dtype: torch.dtype = torch.float32) -> None:
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "moe_intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 4}
    experts = {"num_key_value_heads": 2, "head_dim": 8, "num_experts": 5, "num_experts_per_tok": 2}
    config = AutoConfig.for_model("qwen3_moe", vocab_size=320, initializer_range=0.1, **sizes, **experts)
    AutoModelForCausalLM.from_config(config).to(dtype).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
