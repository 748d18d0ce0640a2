"""Each documented hybrid family starts in a real replica, and answers as Transformers does."""

from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoConfig, AutoModelForCausalLM

from tests.serving.servers import Running, replica_process
from tests.support.published_models import build_published
from tests.support.tiny_model import build_tokenizer
from tests.support.vllm_programs import ALL_INSTRUCTIONS, VllmPrograms

pytestmark = pytest.mark.slow

SIZES = {"vocab_size": 320, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 2, "max_position_embeddings": 512}
LINEAR = {"head_dim": 64, "linear_key_head_dim": 128, "linear_value_head_dim": 128}
"""vLLM's CPU kernels for linear attention need the published head size."""
MAMBA = {"mamba_n_heads": 4, "mamba_d_head": 32, "mamba_d_state": 16, "mamba_n_groups": 1, "mamba_chunk_size": 16}
DENSE = {"num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 128}
EXPERTS = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "shared_expert_intermediate_size": 64,
}
FAMILIES = {
    "lfm2": {"layer_types": ["conv", "full_attention"], "conv_dim": 64, "block_dim": 64},  # as in published configs
    "granitemoehybrid": {"layer_types": ["mamba", "attention"], **MAMBA, **DENSE},
    "falcon_h1": {"mamba_d_ssm": 128, "head_dim": 32, **MAMBA},
    "qwen3_next": {"layer_types": ["linear_attention", "full_attention"], **LINEAR, **EXPERTS}
    | {"linear_num_key_heads": 2, "linear_num_value_heads": 2},
}
LONG = list(range(5, 305))
PROMPTS = ([7], [5, 9, 31, 40, 77, 12], [9], LONG, [*LONG, 12])
"""A one-token prompt also follows a longer one, whose recurrent state it must not inherit. `LONG` spans several cache
blocks, and the last prompt continues from its cached state."""


def _build(family: str, folder: Path) -> Path:
    if family == "qwen3_5":
        rope = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.25, "mrope_section": [4, 2, 2]}
        return build_published(family, folder, rope_parameters={**rope, "mrope_interleaved": True}, **LINEAR)
    config = AutoConfig.for_model(family, **SIZES, **FAMILIES[family], initializer_range=0.1)
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return folder


@torch.no_grad()
def _measure_error(server: Running, name: str, model: torch.nn.Module) -> float:
    """Returns the mean difference between the log-probabilities of served tokens and those in Transformers."""
    errors = []
    for prompt in PROMPTS:
        body = {"model": name, "prompt": prompt, "max_tokens": 4, "temperature": 0, "logprobs": 0, "ignore_eos": True}
        response = server.get("/v1/completions", "POST", key=None, json={**body, "return_token_ids": True})
        assert response.is_success, response.text + server.log.read_text()[-4000:]
        [choice] = response.json()["choices"]
        logits = model(input_ids=torch.tensor([prompt + choice["token_ids"]]), use_cache=False).logits
        expected = logits[0, len(prompt) - 1 : -1].log_softmax(-1)[range(4), choice["token_ids"]]
        errors.append((torch.tensor(choice["logprobs"]["token_logprobs"]) - expected).abs())
    return torch.cat(errors).mean().item()


@pytest.mark.parametrize(
    ("family", "dtype", "tolerance"),
    [
        ("qwen3_5", "bfloat16", 0.05),
        ("qwen3_5", "float32", 0.05),  # its recurrence is still in bf16
        ("lfm2", "bfloat16", 0.05),
        ("lfm2", "float32", 1e-3),
        ("granitemoehybrid", "bfloat16", 0.05),
        ("falcon_h1", "bfloat16", 0.05),
    ],
)
def test_a_hybrid_model_and_its_peft_adapter_are_served(
    vllm: VllmPrograms, tmp_path: Path, family: str, dtype: str, tolerance: float
) -> None:
    """`auto` is float32 on CPUs without bf16, and for exports whose update bf16 would round away.

    Qwen 3.5's adapter comes from the text-only class, whose names vLLM would ignore.
    """
    if family == "qwen3_5" and not find_spec("torchvision"):
        pytest.skip("vLLM needs torchvision for it: install it as in docs/vision.md")
    torch.manual_seed(0)
    base = _build(family, tmp_path / "base")
    patterns = {"rank_pattern": {"^model.layers.1.self_attn.v_proj": 4}, "alpha_pattern": {"^model.*v_proj": 16}}
    targets = ["q_proj", "v_proj", "in_proj", "in_proj_qkv", "in_proj_z"]
    config = LoraConfig(target_modules=targets, init_lora_weights=False, **patterns)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base, dtype="float32"), config).eval()
    model.save_pretrained(tmp_path / "tuned")
    settings = [f"model={base}", "name=base", f"adapter={tmp_path / 'tuned'}", "kv_cache_gib=0.2", f"dtype={dtype}"]
    if family == "qwen3_5":
        settings.append("engine.language_model_only=true")  # the tiny model has no image processor
    with replica_process(vllm, settings, tmp_path, **ALL_INSTRUCTIONS) as server:
        adapter_error = _measure_error(server, "tuned", model)
        with model.disable_adapter():
            base_error = _measure_error(server, "base", model)
            adapter_effect = _measure_error(server, "tuned", model)
    assert max(adapter_error, base_error) < tolerance
    assert adapter_effect > 0.2


def test_a_hybrid_model_with_experts_is_served(vllm: VllmPrograms, tmp_path: Path) -> None:
    """On CPUs, vLLM can't give it an adapter."""
    torch.manual_seed(0)
    base = _build("qwen3_next", tmp_path / "base")
    model = AutoModelForCausalLM.from_pretrained(base, dtype="float32")
    settings = [f"model={base}", "name=base", "kv_cache_gib=0.2", "dtype=float32"]
    with replica_process(vllm, settings, tmp_path, **ALL_INSTRUCTIONS) as server:
        assert _measure_error(server, "base", model) < 0.05
