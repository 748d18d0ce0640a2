"""Tiny random models whose files have the form of published ones, and a comparison of exports with their base.

Published files have what a model that transformers has just saved lacks: mixed data types, tensors that transformers
ignores, settings that differ by layer, and FP8 or MXFP4 weights. The facts are from the published config.json files and
from the loaders of transformers and vLLM. Attention heads have 32 dimensions, the minimum of vLLM on CPUs.
"""

import copy
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

from tests.support.tiny_model import build_tokenizer

Tensors = dict[str, torch.Tensor]
Settings = dict[str, Any]
Published = Callable[[str], Path]
"""Type of the fixture `published`."""

FP8_BLOCK = 32
"""Rows and columns of an FP8 weight that share a scale. Published models have 128."""
_HIDDEN_SIZE = 64

_TEXT: Settings = {
    "vocab_size": 320,
    "hidden_size": _HIDDEN_SIZE,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "initializer_range": 0.1,
    "max_position_embeddings": 512,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "tie_word_embeddings": False,
}
_EXPERTS: Settings = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
_LOCAL_EXPERTS: Settings = {"num_local_experts": 8, "num_experts_per_tok": 2}
_BIASED_ROUTERS: Settings = {
    "n_routed_experts": 64,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 32,
    "n_shared_experts": 1,
    "n_group": 1,
    "topk_group": 1,
    "first_k_dense_replace": 1,
    "num_hidden_layers": 3,
    "num_nextn_predict_layers": 1,
}
_LINEAR_ATTENTION: Settings = {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_num_value_heads": 2,
    "linear_num_key_heads": 2,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "mtp_num_hidden_layers": 1,
}
_LATENT_ATTENTION: Settings = {
    "q_lora_rank": 32,
    "kv_lora_rank": 128,
    "qk_rope_head_dim": 16,
    "qk_nope_head_dim": 32,
    "v_head_dim": 32,
    "head_dim": 16,
}
_WINDOW: Settings = {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"]}
_GEMMA: Settings = {**_WINDOW, "global_head_dim": 64, "tie_word_embeddings": True, "final_logit_softcapping": 30.0}
_GEMMA_E: Settings = {
    **_GEMMA,
    "num_hidden_layers": 4,
    "layer_types": 2 * _WINDOW["layer_types"],
    "num_kv_shared_layers": 2,
    "hidden_size_per_layer_input": 16,
    "vocab_size_per_layer_input": 320,
}
_GEMMA_MOE: Settings = {
    **_GEMMA,
    "hidden_size_per_layer_input": 0,
    "enable_moe_block": True,
    "attention_k_eq_v": True,
    "num_experts": 8,
    "top_k_experts": 2,
    "moe_intermediate_size": 64,
    "num_global_key_value_heads": 1,
}
_QWEN_TOWER: Settings = {
    "depth": 1,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_heads": 2,
    "out_hidden_size": _HIDDEN_SIZE,
    "patch_size": 4,
    "num_position_embeddings": 16,
}
_GEMMA_TOWER: Settings = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "position_embedding_size": 16,
    "patch_size": 4,
}
_GEMMA_AUDIO_TOWER: Settings = {
    "hidden_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "subsampling_conv_channels": [8, 4],
    "output_proj_dims": 32,
}


@dataclass(frozen=True, slots=True)
class Form:
    """How a family is published.

    Attributes:
        settings: The text model's settings, on top of the shared defaults.
        edits: Functions that change the tensors and the content of config.json that transformers has written.
        tower: Settings of the vision tower. These models are published with fused experts.
        is_one_file: Otherwise, the first of two files has the tensors outside of the blocks, which are all bf16.
    """

    model_type: str
    settings: Settings
    edits: tuple[Callable[[Tensors, Settings], None], ...] = ()
    tower: Settings | None = None
    is_one_file: bool = False
    audio_tower: Settings | None = None


def _draw(*shape: int) -> torch.Tensor:
    return (0.1 * torch.randn(shape)).bfloat16()


def _select(tensors: Tensors, pattern: str) -> list[str]:
    return [key for key in tensors if re.search(pattern, key)]


def _copy_layer(tensors: Tensors, source: str, target: str) -> None:
    for key in _select(tensors, f"^{re.escape(source)}"):
        tensors[target + key.removeprefix(source)] = tensors[key].clone()


def _store_tied_head(tensors: Tensors, config: Settings) -> None:
    """Small Qwen 3 models are tied, and yet have lm_head.weight in their files."""
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()


def _add_qwen_mtp(tensors: Tensors, config: Settings) -> None:
    """Qwen 3.5 has a layer for multi-token prediction under `mtp`."""
    _copy_layer(tensors, "model.language_model.layers.1.", "mtp.layers.0.")
    for norm in ("norm", "pre_fc_norm_hidden", "pre_fc_norm_embedding"):
        tensors[f"mtp.{norm}.weight"] = _draw(_HIDDEN_SIZE)
    tensors["mtp.fc.weight"] = _draw(_HIDDEN_SIZE, 2 * _HIDDEN_SIZE)


def _mix_qwen_dtypes(tensors: Tensors, config: Settings) -> None:
    """`A_log` and the norm of linear attention are fp32, and only `text_config` has a `dtype`."""
    for key in _select(tensors, r"linear_attn\.(A_log|norm\.weight)"):
        tensors[key] = tensors[key].float() + 0.01 * torch.randn(tensors[key].shape)
    config.pop("dtype", None)
    config["vision_config"].pop("dtype", None)


def _draw_ngram_convolution(tensors: Tensors, config: Settings) -> None:
    """Qwen 4 MoE's dilated convolution starts as zeros, which would hide a leak between sequences."""
    (key,) = _select(tensors, r"ple\.conv1d\.weight")
    tensors[key] = 5 * _draw(*tensors[key].shape)


def _set_router_biases(tensors: Tensors, config: Settings) -> None:
    """The biases that select experts are fp32. In GLM 5.2, they are so close that bf16 has only 9 values for them."""
    for key in _select(tensors, "e_score_correction_bias$"):
        tensors[key] = 6.817 + 0.246 * torch.rand(tensors[key].shape)


def _add_mtp_layer(tensors: Tensors, config: Settings) -> None:
    """GLM and DeepSeek store the layer for multi-token prediction after the last decoder block."""
    num_layers = config["num_hidden_layers"]
    prefix = f"model.layers.{num_layers}."
    _copy_layer(tensors, f"model.layers.{num_layers - 1}.", prefix)
    for norm in ("enorm", "hnorm", "shared_head.norm"):
        tensors[f"{prefix}{norm}.weight"] = 1 + _draw(_HIDDEN_SIZE)
    tensors[f"{prefix}eh_proj.weight"] = _draw(_HIDDEN_SIZE, 2 * _HIDDEN_SIZE)
    tensors[f"{prefix}embed_tokens.weight"] = tensors["model.embed_tokens.weight"].clone()
    tensors[f"{prefix}shared_head.head.weight"] = tensors["lm_head.weight"].clone()


def _add_unused_projections(tensors: Tensors, config: Settings) -> None:
    """Gemma 4 E2B and E4B also store k_proj, v_proj and k_norm for the layers that reuse earlier keys and values."""
    for layer in (2, 3):
        for module in ("k_proj", "v_proj", "k_norm"):
            key = "model.language_model.layers.{}.self_attn." + module + ".weight"
            tensors[key.format(layer)] = tensors[key.format(layer - 2)].clone()


def _quantize_to_fp8(tensors: Tensors, config: Settings) -> None:
    """E4M3 with an fp32 scale for each block. The last block can be partial: 576 rows in DeepSeek V3, 144 here."""
    for key in _select(tensors, r"(?<!eh)_proj(_with_mqa)?\.weight$"):
        num_rows, num_columns = tensors[key].shape
        factors = 1 + torch.arange(num_rows)[:, None] // FP8_BLOCK % 2  # so that the scale of another block is wrong
        weight = tensors[key].float() * factors
        scales = torch.nn.functional.max_pool2d(weight.abs()[None], FP8_BLOCK, ceil_mode=True)[0] / 448
        element_scales = torch.kron(scales, torch.ones(FP8_BLOCK, FP8_BLOCK))[:num_rows, :num_columns]
        tensors[key] = (weight / element_scales).to(torch.float8_e4m3fn)
        tensors[f"{key}_scale_inv"] = scales
    config["quantization_config"] = {
        "quant_method": "fp8",
        "fmt": "e4m3",
        "activation_scheme": "dynamic",
        "weight_block_size": [FP8_BLOCK, FP8_BLOCK],
    }


def _quantize_to_mxfp4(tensors: Tensors, config: Settings) -> None:
    """Experts are uint8: `*_blocks` (experts, out, in / 32, 16) and `*_scales`. config.json has no `dtype`."""
    for key in _select(tensors, r"experts\.(gate_up|down)_proj$"):
        num_experts, num_inputs, num_outputs = tensors.pop(key).shape
        shape = (num_experts, num_outputs, num_inputs // 32)
        tensors[f"{key}_blocks"] = torch.randint(0, 256, (*shape, 16), dtype=torch.uint8)
        tensors[f"{key}_scales"] = torch.randint(121, 124, shape, dtype=torch.uint8)
        tensors[f"{key}_bias"] = _draw(num_experts, num_outputs)
    unquantized = ["model.layers.*.self_attn", "model.layers.*.mlp.router", "model.embed_tokens", "lm_head"]
    config["quantization_config"] = {"quant_method": "mxfp4", "modules_to_not_convert": unquantized}
    config.pop("dtype", None)


_QWEN_MOE: Settings = {**_EXPERTS, "norm_topk_prob": True}
_QWEN_3_5_MOE: Settings = {**_LINEAR_ATTENTION, **_EXPERTS, "shared_expert_intermediate_size": 64}
_QWEN_3_5_EDITS = (_add_qwen_mtp, _mix_qwen_dtypes)
_GLM_EDITS = (_set_router_biases, _add_mtp_layer)

FORMS = {
    "qwen3_tied": Form("qwen3", {"tie_word_embeddings": True}, (_store_tied_head,)),
    "qwen3_moe": Form("qwen3_moe", _QWEN_MOE),
    "mixtral": Form("mixtral", _LOCAL_EXPERTS),
    "qwen3_5_one_file": Form("qwen3_5", _LINEAR_ATTENTION, _QWEN_3_5_EDITS, _QWEN_TOWER, is_one_file=True),
    "qwen3_5": Form("qwen3_5", _LINEAR_ATTENTION, _QWEN_3_5_EDITS, _QWEN_TOWER),
    "qwen3_5_moe": Form("qwen3_5_moe", _QWEN_3_5_MOE, _QWEN_3_5_EDITS, _QWEN_TOWER),
    "glm4_moe": Form("glm4_moe", _BIASED_ROUTERS, _GLM_EDITS),
    "gemma4_e": Form("gemma4", _GEMMA_E, (_add_unused_projections,), _GEMMA_TOWER, audio_tower=_GEMMA_AUDIO_TOWER),
    "gemma4_moe": Form("gemma4", _GEMMA_MOE, (), _GEMMA_TOWER),
    "gpt_oss": Form("gpt_oss", _LOCAL_EXPERTS | _WINDOW, (_quantize_to_mxfp4,)),
    "qwen3_moe_fp8": Form("qwen3_moe", _QWEN_MOE, (_quantize_to_fp8,)),
    "deepseek_v3": Form("deepseek_v3", _BIASED_ROUTERS | _LATENT_ATTENTION, (*_GLM_EDITS, _quantize_to_fp8)),
}

# The indexers pick only 8 keys. A padding token's embedding of zeros would make all of them tie.
_QWEN_4: Settings = {
    **_LINEAR_ATTENTION,
    "hc_lowrank": 8,
    "indexer_head_dim": 32,
    "indexer_budget": 8,
    "pad_token_id": None,
}
_NGRAMS: Settings = {"ple_layer_ids": [1], "heads_per_ngram": 2, "ngram_vocab_size_base": 50, "split_ngram_parts": 2}
_MISTRAL_LARGE_4: Settings = {
    **_LATENT_ATTENTION,
    "n_routed_experts": 8,
    "moe_intermediate_size": 32,
    "index_head_dim": 32,
    "index_topk": 8,
    "pad_token_id": None,
}
NEWER_FORMS = {
    "qwen4": Form("qwen4", _QWEN_4, _QWEN_3_5_EDITS, _QWEN_TOWER),
    "qwen4_moe": Form("qwen4_moe", _QWEN_3_5_MOE | _QWEN_4 | _NGRAMS, (_draw_ngram_convolution,), _QWEN_TOWER),
    "lfm3": Form("lfm3", {"layer_types": ["conv", "full_attention"]}),
    "mistral_large4": Form("mistral_large4", _MISTRAL_LARGE_4, (), _GEMMA_TOWER),
}
"""Models that only the Transformers of `make setup-newest` has."""


def build_published(name: str, folder: Path, **changes: Any) -> Path:
    """Writes the model of `FORMS[name]` into a folder, and returns the folder.

    Tests that do not change the files use the fixture `published`.

    Args:
        changes: To the text model's settings.
    """
    form = (FORMS | NEWER_FORMS)[name]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        _save_with_transformers(form, folder, changes)
        tensors = read_tensors(folder)
        config = json.loads((folder / "config.json").read_text())
        _restore_published_keys(config, form)
        for edit in form.edits:
            edit(tensors, config)
    (folder / "model.safetensors").unlink()
    _write_tensors(tensors, folder, form)
    (folder / "config.json").write_text(json.dumps(config, indent=1))
    build_tokenizer().save_pretrained(folder)
    if form.tower:
        (folder / "preprocessor_config.json").write_text("{}")
    return folder


def _save_with_transformers(form: Form, folder: Path, changes: Settings) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

    text = copy.deepcopy(_TEXT | form.settings | changes)
    if form.tower is None:
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(form.model_type, **text), dtype=torch.bfloat16)
    else:
        is_tied = text["tie_word_embeddings"]
        parts = {"text_config": text, "vision_config": dict(form.tower)}
        if form.audio_tower:
            parts["audio_config"] = dict(form.audio_tower)
        config = AutoConfig.for_model(form.model_type, tie_word_embeddings=is_tied, **parts)
        model = AutoModelForImageTextToText.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder, save_original_format=form.tower is None)


def _restore_published_keys(config: Settings, form: Form) -> None:
    """Replaces the keys that transformers has renamed in the content of config.json."""
    if "num_mtp_layers" in config:
        config["num_nextn_predict_layers"] = config.pop("num_mtp_layers")
    if config.get("text_config", {}).pop("per_layer_config", None):
        config["text_config"] |= {key: value for key, value in form.settings.items() if "global" in key}


def _write_tensors(tensors: Tensors, folder: Path, form: Form) -> None:
    groups = [list(tensors)]
    if not form.is_one_file:
        groups = [[key for key in tensors if ".layers." not in key], [key for key in tensors if ".layers." in key]]
    stem = "model.safetensors" if form.model_type.startswith("qwen3_5") else "model"
    weight_map = {}
    for number, keys in enumerate(groups, start=1):
        name = f"{stem}-{number:05}-of-{len(groups):05}.safetensors"
        save_file({key: tensors[key].contiguous() for key in keys}, folder / name, metadata={"format": "pt"})
        weight_map |= dict.fromkeys(keys, name)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))


def read_tensors(folder: Path) -> Tensors:
    """Returns copies of all tensors in the safetensors files of a folder."""
    files = sorted(folder.glob("*.safetensors"))
    return {key: tensor.clone() for file in files for key, tensor in load_file(file).items()}


def store_as(folder: Path, pattern: str, dtype: torch.dtype = torch.float32) -> Path:
    """Gives the tensors whose keys match another data type, and values that bf16 does not have. Returns the folder."""
    for file in folder.glob("*.safetensors"):
        tensors = {key: tensor.clone() for key, tensor in load_file(file).items()}
        for key in _select(tensors, pattern):
            tensors[key] = (tensors[key].float() + 0.01 * torch.rand(tensors[key].shape)).to(dtype)
        save_file(tensors, file, metadata={"format": "pt"})
    return folder


def compare_with_base(base: Path, export: Path, trained: str = "^$") -> dict[str, list[str]]:
    """Returns the keys of the tensors in which an export differs from its base, by the kind of difference.

    Args:
        trained: Pattern of the keys whose values may differ. The output layer of a tied model must equal its embedding.
    """
    stored = read_tensors(base)
    written = read_tensors(export)
    shared = sorted(stored.keys() & written.keys())
    untrained = [key for key in shared if not re.search(trained, key)]
    differences = {
        "missing": sorted(stored.keys() - written.keys()),
        "added": sorted(written.keys() - stored.keys()),
        "shape": [key for key in shared if stored[key].shape != written[key].shape],
        "dtype": [key for key in shared if stored[key].dtype != written[key].dtype],
        "bytes": [key for key in untrained if _to_bytes(stored[key]) != _to_bytes(written[key])],
    }
    config = json.loads((export / "config.json").read_text())
    if config.get("tie_word_embeddings") and "lm_head.weight" in written:
        embedding = written[_select(written, r"embed_tokens\.weight$")[0]]
        differences["stale"] = [] if torch.equal(written["lm_head.weight"], embedding) else ["lm_head.weight"]
    return {kind: keys for kind, keys in differences.items() if keys}


def _to_bytes(tensor: torch.Tensor) -> bytes:
    return tensor.flatten().contiguous().view(torch.uint8).numpy().tobytes()
