"""Tiny random models of many architectures, and a batch to run them on."""

import copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from transformers import AutoConfig
from transformers.models.auto import AutoModelForCausalLM

from raylm.data.batching.batch import collate
from raylm.models.attention.packed import SEGMENTS, resolve_attention
from tests.support.tiny_model import build_tokenizer

CPU = torch.device("cpu")
SMALL: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "initializer_range": 0.5,
    "pad_token_id": 0,
}
WINDOW: dict[str, Any] = {"sliding_window": 6, "layer_types": ["sliding_attention", "full_attention"]}
EXPERTS: dict[str, Any] = {
    "num_experts": 4,
    "num_local_experts": 4,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "shared_expert_intermediate_size": 16,
}
LINEAR: dict[str, Any] = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_value_heads": 4,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
}
MAMBA: dict[str, Any] = {
    "mamba_n_heads": 8,
    "mamba_d_head": 8,
    "mamba_d_state": 8,
    "mamba_n_groups": 1,
    "mamba_chunk_size": 16,
}


@dataclass(frozen=True, kw_only=True)
class Family:
    """A tiny model.

    Attributes:
        models: Names for the documentation.
        settings: Of its configuration.
        features: For each special feature, the settings or the parameters (parts of their names) that switch it off.
    """

    models: str
    settings: dict[str, Any] = field(default_factory=dict)
    features: dict[str, dict[str, Any]] = field(default_factory=dict)


ROPE = {"rope_type": "default", "rope_theta": 100.0}
NO_WINDOW = {"sliding window": {"sliding_window": 1000}}
TOP_K = {"experts": {"num_experts_per_tok": 1}}
SHARED = {"shared experts": {"shared_expert": 0.0}}
FAMILIES: dict[str, Family] = {
    "llama": Family(
        models="Llama 3, SmolLM 2",
        settings={
            "rope_parameters": {
                **ROPE,
                "rope_type": "llama3",
                "factor": 8.0,
                "low_freq_factor": 1.0,
                "high_freq_factor": 4.0,
                "original_max_position_embeddings": 16,
            }
        },
        features={"scaled rotary embeddings": {"rope_parameters": ROPE}},
    ),
    "llama4_text": Family(
        models="Llama 4",
        settings={"attention_chunk_size": 64, "intermediate_size_mlp": 48, **EXPERTS},
        features={"chunked attention": {"attention_chunk_size": 4}, **SHARED},
    ),
    "qwen2": Family(models="Qwen 2.5", features={"biases": {"proj.bias": 0.0}}),
    "qwen3": Family(models="Qwen 3", features={"normalized queries and keys": {"q_norm": 1.0, "k_norm": 1.0}}),
    "qwen3_moe": Family(models="Qwen 3 MoE", settings=EXPERTS, features=TOP_K),
    "qwen3_next": Family(
        models="Qwen 3 Next",
        settings={**EXPERTS, **LINEAR},
        features={"linear attention": {"linear_attn.out_proj": 0.0}, **SHARED},
    ),
    "qwen3_5_text": Family(
        models="Qwen 3.5", settings=LINEAR, features={"linear attention": {"linear_attn.out_proj": 0.0}}
    ),
    "qwen3_5_moe_text": Family(
        models="Qwen 3.5 MoE",
        settings={**EXPERTS, **LINEAR},
        features={"linear attention": {"linear_attn.out_proj": 0.0}, **SHARED},
    ),
    "gemma2": Family(
        models="Gemma 2",
        settings={"attn_logit_softcapping": 1.0, "final_logit_softcapping": 2.0, **WINDOW},
        features={
            "capped scores": {"attn_logit_softcapping": None},
            "capped logits": {"final_logit_softcapping": None},
            **NO_WINDOW,
        },
    ),
    "gemma3_text": Family(models="Gemma 3", settings=WINDOW, features=NO_WINDOW),
    "gemma4_text": Family(
        models="Gemma 4",
        settings={
            "final_logit_softcapping": 2.0,
            "global_head_dim": 8,
            "hidden_size_per_layer_input": 0,
            "num_kv_shared_layers": 0,
            **WINDOW,
        },
        features={"capped logits": {"final_logit_softcapping": None}, **NO_WINDOW},
    ),
    "mistral": Family(models="Mistral", settings={"sliding_window": 6}, features=NO_WINDOW),
    "ministral3": Family(
        models="Ministral 3",
        settings={"rope_parameters": {**ROPE, "llama_4_scaling_beta": 1.0, "original_max_position_embeddings": 4}},
        features={
            "scaled queries": {
                "rope_parameters": {**ROPE, "llama_4_scaling_beta": 0.0, "original_max_position_embeddings": 4}
            }
        },
    ),
    "mixtral": Family(models="Mixtral", settings=EXPERTS, features=TOP_K),
    "phi3": Family(models="Phi 3 and 4", settings={"sliding_window": 6}, features=NO_WINDOW),
    "granite": Family(
        models="Granite 3",
        settings={"logits_scaling": 4.0, "residual_multiplier": 0.5, "attention_multiplier": 0.1},
        features={"scaled logits": {"logits_scaling": 1.0}, "scaled residuals": {"residual_multiplier": 1.0}},
    ),
    "granitemoehybrid": Family(
        models="Granite 4",
        settings={"layer_types": ["mamba", "attention"], "logits_scaling": 4.0, **EXPERTS, **MAMBA},
        features={"Mamba": {"mamba.out_proj": 0.0}, "scaled logits": {"logits_scaling": 1.0}},
    ),
    "cohere2": Family(
        models="Cohere 2 (Command R7B, Command A)",
        settings={"logit_scale": 0.25, **WINDOW},
        features={"scaled logits": {"logit_scale": 1.0}, **NO_WINDOW},
    ),
    "gpt_oss": Family(
        models="GPT-OSS", settings={**EXPERTS, **WINDOW}, features={"attention sinks": {"sinks": -100.0}, **NO_WINDOW}
    ),
    "deepseek_v3": Family(
        models="DeepSeek V3",
        settings={
            "num_key_value_heads": 4,
            "n_group": 2,
            "topk_group": 1,
            "q_lora_rank": 16,
            "kv_lora_rank": 8,
            "head_dim": 4,
            "qk_rope_head_dim": 4,
            "qk_nope_head_dim": 8,
            "v_head_dim": 8,
            "first_k_dense_replace": 1,
            "n_shared_experts": 1,
            **EXPERTS,
        },
        features=SHARED,
    ),
    "glm4_moe": Family(
        models="GLM 4.5",
        settings={"n_group": 1, "topk_group": 1, "n_shared_experts": 1, "first_k_dense_replace": 1, **EXPERTS},
        features=SHARED,
    ),
    "minimax_m2": Family(models="MiniMax M2", settings=EXPERTS, features=TOP_K),
    "olmo2": Family(models="OLMo 2", features={"normalized queries and keys": {"q_norm": 1.0, "k_norm": 1.0}}),
    "olmo3": Family(models="OLMo 3", settings=WINDOW, features=NO_WINDOW),
    "smollm3": Family(
        models="SmolLM 3",
        settings={"no_rope_layers": [1, 0]},
        features={"layers without positions": {"no_rope_layers": [1, 1]}},
    ),
    "falcon_h1": Family(
        models="Falcon H1",
        settings={"lm_head_multiplier": 0.25, "mamba_d_ssm": 64, **MAMBA},
        features={"Mamba": {"mamba.out_proj": 0.0}, "scaled logits": {"lm_head_multiplier": 1.0}},
    ),
    "seed_oss": Family(models="Seed-OSS", features={"biases": {"proj.bias": 0.0}}),
    "gpt_neox": Family(models="GPT-NeoX, Pythia", features={"parallel residuals": {"use_parallel_residual": False}}),
    "opt": Family(
        models="OPT, Galactica",
        # Without rotary positions, the gradient of a bias of the keys is only rounding noise.
        settings={"ffn_dim": 48, "init_std": 0.2, "dropout": 0.0, "enable_bias": False},
        features={"learned positions": {"embed_positions": 0.0}},
    ),
}
IDS = [np.random.default_rng(n).integers(3, 64, n).astype(np.int32) for n in (5, 17, 1, 9)]
BATCH = collate(IDS, [np.ones(len(ids), bool) for ids in IDS])
OTHER_FAMILIES: dict[str, dict[str, Any]] = {
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1, "mamba_d_state": 4, **EXPERTS},
    "kimi_linear": {
        "layer_types": ["linear_attention", "linear_attention"],
        "mlp_layer_types": ["dense", "dense"],
        "linear_num_heads": 2,
        "linear_head_dim": 8,
        "num_key_value_heads": 4,
    },
}
"""One for each function that no documented family uses."""
SIZES: dict[str, Any] = {"vocab_size": 287, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4}


def build_config(family: str, settings: dict[str, Any]) -> Any:
    return AutoConfig.for_model(family, **copy.deepcopy({**SMALL, **settings}))


def build_random_model(family: str, settings: dict[str, Any], attention: str = SEGMENTS) -> Any:
    """Returns a model with random weights, including vectors, because biases and attention sinks are zeros at first."""
    resolve_attention("segments", CPU)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(build_config(family, settings), attn_implementation=attention)
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter.data += 0.3 * torch.randn_like(parameter)
    return model.eval()


def compute_eager_losses(model: Any) -> torch.Tensor:
    """Returns the loss of each label with transformers' own forward pass, one sequence at a time."""
    losses = []
    for ids in IDS:
        tokens = torch.from_numpy(ids)[None].long()
        logits = model(input_ids=tokens, use_cache=False).logits[0, :-1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[0, 1:], reduction="none"))
    return torch.cat(losses)


def build_family(folder: Path, family: str, **settings: Any) -> Path:
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, initializer_range=0.2, **settings)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return folder
