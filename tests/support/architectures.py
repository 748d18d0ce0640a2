"""Shrinks any Transformers model type to a tiny random model, stored in bf16 like a published one."""

import copy
import dataclasses
import re
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers import AutoConfig, PreTrainedConfig

from tests.support.tiny_model import build_tokenizer

MAX_PARAMETERS = 20_000_000
VOCAB_SIZE = 320
WINDOW_TOKENS = 96
"""As in published models, windows are longer than raylm's startup probe, and shorter than a long row."""
FIELDS_BY_VALUE = {
    0: "pad_token_id bos_token_id num_kv_shared_layers",
    0.1: "initializer_range init_std",
    1: "n_group topk_group n_groups n_shared_experts first_k_dense_replace num_dense_layers",
    2: """num_hidden_layers n_layer n_layers num_layers depth num_key_value_heads num_experts_per_tok moe_k moe_topk
        moe_top_k o_groups zero_expert_num swa_num_key_value_heads linear_num_key_heads num_global_layers kv_n_heads
        encoder_layers decoder_layers""",
    4: """num_attention_heads n_head n_heads num_heads attention_heads num_experts num_local_experts n_routed_experts
        moe_num_experts linear_num_heads linear_num_value_heads swa_num_attention_heads encoder_attention_heads
        decoder_attention_heads""",
    8: """qk_rope_head_dim qk_nope_head_dim rotary_dim mamba_n_heads mamba_num_heads mamba_d_state ssm_state_size
        state_size laurel_rank adapter_rank""",
    16: """head_dim kv_channels q_lora_rank kv_lora_rank o_lora_rank v_head_dim index_head_dim mamba_head_dim
        linear_head_dim linear_key_head_dim linear_value_head_dim swa_head_dim hidden_size_per_layer_input
        router_hidden_size chunk_size mamba_chunk_size global_head_dim""",
    32: "index_n_heads",  # with few heads, many of an indexer's scores tie at zero
    64: """hidden_size d_model n_embd embed_dim emb_dim out_hidden_size projection_dim projector_hidden_size
        vision_output_dim projector_input_dim projector_output_dim mm_embed_dim output_proj_dims text_hidden_size
        projection_hidden_size moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size
        moe_shared_expert_intermediate_size expert_ffn_hidden_size block_multiple_of""",
    128: "intermediate_size intermediate_size_mlp ffn_dim dff ffn_hidden_size encoder_ffn_dim decoder_ffn_dim",
    VOCAB_SIZE: "vocab_size vocab_size_per_layer_input",
}
SIZES = {name: value for value, names in FIELDS_BY_VALUE.items() for name in names.split()}
WINDOW_FIELDS = re.compile("(sliding_|attention_)?window_size|sliding_window|index_topk")
"""Not Doge's `keep_window_size`: repeated tokens tie in its top-k, so a longer row has no single right result."""


def _split_rope(*sections: int, **settings: float) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": list(sections), **settings}}


_ZAMBA = {"num_hidden_layers": 4, "layers_block_type": ["linear_attention", "hybrid"] * 2, "num_key_value_heads": 4}
SETTINGS_BY_TYPE: dict[str, dict[str, Any]] = {
    "bamba": {"attn_layer_indices": [1]},
    "dbrx": {
        "attn_config": {"kv_n_heads": 2, "clip_qkv": 8.0, "rope_theta": 1e4},
        "ffn_config": {"ffn_hidden_size": 64},
    },
    "deepseek_v4": {"head_dim": 64, "partial_rotary_factor": 0.125},
    "gemma3n_text": {
        "num_hidden_layers": 4,
        "num_kv_shared_layers": 2,
        "layer_types": ["sliding_attention", "full_attention"] * 2,
        "activation_sparsity_pattern": [0.95, 0.0, 0.0, 0.0],
    },
    "glm4v_moe_text": _split_rope(2, 1, 1, partial_rotary_factor=0.5),
    "glm_ocr_text": _split_rope(2, 3, 3),
    "paddleocr_vl_text": _split_rope(2, 3, 3),
    "cosmos3_edge_text": _split_rope(4, 2, 2),
    "glm4v_text": _split_rope(2, 1, 1, partial_rotary_factor=0.5),
    "gpt_neo": {"attention_types": [[["global", "local"], 1]]},
    "granitemoe": {"logits_scaling": 6.0},
    "hyperclovax": {"logits_scaling": 0.125},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "mamba2": {"num_heads": 8},
    "mimo_v2_flash": {"head_dim": 24},
    "mllama_text_model": {"num_hidden_layers": 3, "cross_attention_layers": [1]},
    "mllama_vision_model": {"intermediate_layers_indices": [0]},
    "phimoe": {"sliding_window": WINDOW_TOKENS},
    "qwen2_5_vl_text": _split_rope(2, 3, 3),
    "qwen2_vl_text": _split_rope(2, 3, 3),
    "qwen3_vl_moe_text": _split_rope(4, 2, 2),
    "qwen3_vl_text": _split_rope(4, 2, 2),
    "recurrent_gemma": {"num_hidden_layers": 3, "w_init_variance_scale": 1.0},
    "xlstm": {"hidden_size": 128, "num_heads": 2},
    "zamba": _ZAMBA,
    "zamba2": _ZAMBA,
    "zaya": {"num_experts_per_tok": 1},
}
"""What the general rules get wrong, and features that published models have but the default config lacks."""


def save_tiny_model(model_type: str, folder: Path, *, auto_class: Any = None, **settings: Any) -> Path:
    """Writes a tiny model and its tokenizer, and returns the folder. `settings` override its config."""
    config = AutoConfig.for_model(model_type, **(_shrink(AutoConfig.for_model(model_type)) | settings))
    auto_class = auto_class or get_auto_class(config)
    with torch.device("meta"):
        assert auto_class.from_config(copy.deepcopy(config)).num_parameters() < MAX_PARAMETERS
    torch.manual_seed(0)
    model = auto_class.from_config(config)
    for weight in model.parameters():
        if weight.ndim == 1:  # biases of 0 and norms of 1 would hide mistakes
            weight.data += 0.1 * torch.randn_like(weight)
    model.bfloat16().save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return folder


def get_auto_class(config: PreTrainedConfig) -> Any:
    """Returns the Transformers class that loads a model's published weights."""
    if type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return transformers.AutoModelForImageTextToText
    return transformers.AutoModelForCausalLM


def _shrink(default: PreTrainedConfig) -> dict[str, Any]:
    """Returns the settings that make a default config tiny and turn off its dropout."""
    settings: dict[str, Any] = {}
    for field in dataclasses.fields(default):
        name = field.name
        value = vars(default).get(name)
        if name in SIZES:
            settings[name] = SIZES[name]
        elif isinstance(value, PreTrainedConfig):
            settings[name] = _shrink(value) | {"model_type": value.model_type}
        elif re.search("drop|jitter", name) and isinstance(value, float):
            settings[name] = 0.0
        elif WINDOW_FIELDS.fullmatch(name) and value:
            settings[name] = WINDOW_TOKENS
        elif name in ("layer_types", "mlp_layer_types") and value:
            kinds = list(dict.fromkeys(value))
            settings[name] = (2 * kinds)[:2]
        elif re.search("token_(id|index)$", name) and value:
            settings[name] = VOCAB_SIZE - 1
    settings["eos_token_id"] = 2
    if "kv_lora_rank" in settings:  # latent attention
        settings["num_key_value_heads"] = 4
        if "head_dim" in settings:
            settings["head_dim"] = 8
    return settings | copy.deepcopy(SETTINGS_BY_TYPE.get(default.model_type, {}))
