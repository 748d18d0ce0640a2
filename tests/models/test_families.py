"""Model families with tiny random models: packed sequences train like single ones with eager attention.

`pytest tests/models/test_families.py --write-docs` writes the table of docs/models.md.
"""

import copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig
from transformers.models.auto import AutoModelForCausalLM

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LisaConfig, LoraConfig, OptimizerConfig
from raylm.data.batching.batch import collate
from raylm.errors import ModelError
from raylm.models.attention.packed import SEGMENTS, resolve_attention
from raylm.models.load import check_chunked_attention, load_model
from raylm.models.lora.apply import add_lora
from raylm.objectives.module import LossModule, PackingError, verify_model_outputs
from raylm.optim.build import build_optimizer
from raylm.training.callbacks.lisa import Lisa
from raylm.training.step import train_step
from raylm.training.strategies.single import SingleStrategy

CPU = torch.device("cpu")
DOCS = Path(__file__).parents[2] / "docs" / "models.md"
END = "<!-- end families -->\n"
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
    """A tiny model. models: names for the documentation. settings: of its configuration.

    features: for each special feature, the settings or the parameters (parts of their names) that switch it off.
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


def _config(family: str, settings: dict[str, Any]) -> Any:
    return AutoConfig.for_model(family, **copy.deepcopy({**SMALL, **settings}))


def _model(family: str, settings: dict[str, Any], attention: str = SEGMENTS) -> Any:
    """Returns a model with random weights, including vectors, because biases and attention sinks are zeros at first."""
    resolve_attention("segments", CPU)
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(_config(family, settings), attn_implementation=attention)
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter.data += 0.3 * torch.randn_like(parameter)
    return model.eval()


def _eager_losses(model: Any) -> torch.Tensor:
    """Returns the loss of each label with transformers' own forward pass, one sequence at a time."""
    losses = []
    for ids in IDS:
        tokens = torch.from_numpy(ids)[None].long()
        logits = model(input_ids=tokens, use_cache=False).logits[0, :-1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[0, 1:], reduction="none"))
    return torch.cat(losses)


def _without(family: str, settings: dict[str, Any], off: dict[str, Any]) -> Any:
    """Returns the eager model without a feature, which is a setting or a part of the names of parameters."""
    config = _config(family, settings)
    model = _model(family, {**settings, **{key: value for key, value in off.items() if hasattr(config, key)}}, "eager")
    for key in off:
        if not hasattr(config, key):
            found = [parameter for name, parameter in model.named_parameters() if key in name]
            assert found, f"{family} has no {key}"
            for parameter in found:
                parameter.data.fill_(off[key])
    return model


@pytest.mark.parametrize("family", FAMILIES)
def test_packed_rows_equal_eager_attention_one_sequence_at_a_time(family: str) -> None:
    row = FAMILIES[family]
    module = LossModule(_model(family, row.settings)).eval()
    plain = _model(family, row.settings, "eager")
    verify_model_outputs(module, family, packing=True)
    loss = module(BATCH)[0]
    expected = _eager_losses(plain)
    torch.testing.assert_close(loss, expected.sum(), rtol=1e-5, atol=0)
    with torch.no_grad():
        for feature, off in row.features.items():
            change = (_eager_losses(_without(family, row.settings, off)) - expected).abs().mean() / expected.mean()
            assert change > 0.01, f"the losses hardly depend on {feature}: {change:.1%}"
    loss.backward()
    expected.sum().backward()
    gradients = {name: parameter.grad for name, parameter in module.model.named_parameters()}
    for name, parameter in plain.named_parameters():
        if parameter.grad is not None:
            largest = float(parameter.grad.abs().max())
            torch.testing.assert_close(gradients[name], parameter.grad, rtol=0, atol=1e-4 * largest + 1e-6, msg=name)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_method_trains(family: str, request: pytest.FixtureRequest) -> None:
    row = FAMILIES[family]
    for method in ("full", "lora", "lisa"):
        model = _model(family, row.settings)
        module = LossModule(add_lora(model, LoraConfig(), seed=0) if method == "lora" else model).train()
        strategy = SingleStrategy(
            module, lambda named: build_optimizer(named, OptimizerConfig(learning_rate=0.01)), CPU
        )
        if method == "lora":
            adapted = sorted(
                {name.partition(".lora_")[0].rpartition(".")[2] for name, _ in module.named_trainable_parameters()}
            )
        if method == "lisa":
            lisa = Lisa(LisaConfig(num_active_layers=1), module.model, module.named_trainable_parameters(), seed=0)
            strategy.train_only(lisa.select_parameters(0))
        torch.manual_seed(0)  # some families have dropout
        losses = [train_step(strategy, [BATCH], max_grad_norm=1, precision="fp32", step=n).loss for n in range(3)]
        assert losses[-1] < losses[0] * 0.99, method
    packing = "in one chunk" if "chunked attention" in row.features else "yes"
    texts = [row.models, f"`{family}`", packing, ", ".join(adapted), ", ".join(row.features)]
    _check_docs(family, f"| {' | '.join(texts)} |\n", write=request.config.getoption("--write-docs"))


def _check_docs(family: str, line: str, *, write: bool) -> None:
    """Checks the line of a family in docs/models.md, or writes it."""
    lines = [one for one in DOCS.read_text(encoding="utf-8").splitlines(keepends=True) if f" `{family}` " not in one]
    if write:
        lines.insert(lines.index(END), line)
        DOCS.write_text("".join(lines), encoding="utf-8")
    assert line in DOCS.read_text(encoding="utf-8"), "run: pytest tests/models/test_families.py --write-docs"


REFUSED = {
    "llama4_text": (
        {"attention_chunk_size": 8, "intermediate_size_mlp": 48, **EXPERTS},
        r"attends across the boundaries of packed sequences",  # with Transformers 5.27, eager attention works
    ),
    "stablelm": ({}, r"attends across the boundaries of packed sequences.*Set model\.attention=eager"),
    "bloom": ({}, r"attends across the boundaries of packed sequences.*Use another model"),
}


@pytest.mark.parametrize("family", REFUSED)
def test_other_families_need_eager_attention_or_cannot_pack(family: str) -> None:
    settings, message = REFUSED[family]
    module = LossModule(_model(family, settings)).eval()
    with pytest.raises(ModelError, match=message) as refusal:
        verify_model_outputs(module, family, packing=True)
    if not isinstance(refusal.value, PackingError):
        module.model.config._attn_implementation = "eager"
        verify_model_outputs(module, family, packing=True)


@pytest.mark.parametrize(("family", "chosen"), [("gpt_neox_japanese", "eager"), ("llama", SEGMENTS)])
def test_auto_chooses_an_implementation_that_the_model_runs_with(family: str, chosen: str, tmp_path: Path) -> None:
    """The first does not support other attention functions."""
    AutoModelForCausalLM.from_config(_config(family, {})).save_pretrained(tmp_path)
    model = load_model(ModelConfig(path=str(tmp_path)), CPU)
    assert model.config._attn_implementation == chosen
    verify_model_outputs(LossModule(model), family, packing=True)


@pytest.mark.parametrize("family", ["stablelm", "nemotron"])
def test_auto_trains_with_eager_attention_where_segments_is_wrong(family: str) -> None:
    """The layers of these models do not pass the boundaries of sequences to the attention function."""
    module = LossModule(_model(family, {})).eval()
    verify_model_outputs(module, family, packing=True, may_change=True)
    assert module.model.config._attn_implementation == "eager"
    verify_model_outputs(module, family, packing=True)


def test_chunked_attention_needs_rows_within_one_chunk() -> None:
    config = AutoConfig.for_model("llama4_text", num_hidden_layers=4, attention_chunk_size=8192)
    check_chunked_attention(config, 8192)
    with pytest.raises(ModelError, match="in chunks of 8192 tokens"):
        check_chunked_attention(config, 2 * 8192)
    check_chunked_attention(AutoConfig.for_model("llama"), 2 * 8192)
