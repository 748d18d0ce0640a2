"""Compares prefix trees with eager attention on one sequence at a time: on the CPU, a GPU and the simulated GPU."""

from functools import partial
from typing import Any

import numpy as np
import torch
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.data.batching.batch import collate
from raylm.models.attention.packed import resolve_attention
from raylm.models.prepare import compile_blocks
from raylm.objectives.module import LossModule
from raylm.utils.device import autocast
from tests.data.trees import EVERY_CASE, TREE_SHAPES, TreeShape, count_distinct_prefixes, grow_tree
from tests.support.families import LINEAR, MAMBA, OTHER_FAMILIES
from tests.support.probe import start_probe

SHAPE: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "initializer_range": 0.1,
    "pad_token_id": 0,
}
FEATURES: dict[str, dict[str, Any]] = {
    "plain": {"model_type": "llama"},
    "window": {"model_type": "mistral", "sliding_window": 6},
    "softcap": {"model_type": "gemma2", "sliding_window": 6, "attn_logit_softcapping": 0.5, "query_pre_attn_scalar": 4},
    "latent": {
        "model_type": "deepseek_v3",
        "num_key_value_heads": 4,
        "q_lora_rank": 16,
        "kv_lora_rank": 16,
        "qk_rope_head_dim": 16,
        "qk_nope_head_dim": 8,
        "v_head_dim": 16,
    },
    "sinks": {"model_type": "gpt_oss", "sliding_window": 6, "num_local_experts": 2, "num_experts_per_tok": 2},
}
RECURRENT: dict[str, dict[str, Any]] = {
    "gated delta": {"model_type": "qwen3_5_text", **LINEAR, "linear_key_head_dim": 32, "linear_value_head_dim": 32},
    "kimi delta": {"model_type": "kimi_linear", **OTHER_FAMILIES["kimi_linear"], "linear_head_dim": 32},
    "mamba 1": {
        "model_type": "jamba",
        **OTHER_FAMILIES["jamba"],
        "mamba_d_state": 16,
        "mamba_dt_rank": 16,
        "num_experts": 1,
    },
    "mamba 2": {"model_type": "bamba", **MAMBA, "mamba_d_head": 16, "attn_layer_indices": [1]},
    "convolution": {"model_type": "lfm2", **OTHER_FAMILIES["lfm2"]},
}
"""One model for each of Transformers' functions that mix tokens."""
TOLERANCE = {"fp32": 1e-4, "bf16": 0.05}
"""Of the norm of a difference, relative. bf16 causes up to 0.03."""
RECURRENT_TOLERANCE = TOLERANCE | {"bf16": 0.15}
"""Recurrent models are more sensitive to rounding, with or without a tree."""


def make_sequences(shape: TreeShape = EVERY_CASE, seed: int = 0) -> tuple[list[np.ndarray], list[np.ndarray]]:
    """Returns a tree's sequences, and random loss masks that differ within shared prefixes."""
    rng = np.random.default_rng(seed)
    sequences = grow_tree(shape, rng)
    return sequences, [rng.random(len(ids)) < 0.7 for ids in sequences]


def build_module(feature: str, attention: str, device: torch.device, **changes: Any) -> LossModule:
    """Returns a model of FEATURES or RECURRENT, always with the same weights."""
    torch.manual_seed(0)
    config = AutoConfig.for_model(**SHAPE | (FEATURES | RECURRENT)[feature] | changes)
    model = AutoModelForCausalLM.from_config(config, attn_implementation=resolve_attention(attention, device))
    for name, parameter in model.named_parameters():
        if name.endswith("A_log"):  # as in a trained model, the state then lasts for many tokens
            parameter.data.fill_(-4)
    return LossModule(model.to(device)).train()


def check_random_trees(feature: str, attention: str, device: torch.device, option: str = "", *, num_trees: int) -> None:
    """Checks each token's loss, all gradients and the number of computed tokens. option: checkpointing or compile."""
    precision = "fp32" if device.type == "cpu" else "bf16"
    tolerance = (RECURRENT_TOLERANCE if feature in RECURRENT else TOLERANCE)[precision]
    reference = build_module(feature, "eager", torch.device("cpu")).model
    module = build_module(feature, attention, device)
    if option == "checkpointing":
        module.model.gradient_checkpointing_enable({"use_reentrant": False})
    if option == "compile":
        compile_blocks(module.model)
    assert start_probe(module, precision).can_share_prefixes()
    computed = []
    module.model.get_input_embeddings().register_forward_hook(lambda *call: computed.append(call[-1].shape[1]))

    @settings(max_examples=num_trees, deadline=None, derandomize=True, phases=[Phase.explicit, Phase.generate])
    @given(TREE_SHAPES.map(lambda shape: [(0, 0, 20), *shape]), st.integers(0, 99))
    @example(EVERY_CASE, 0)
    def check(shape: TreeShape, seed: int) -> None:
        sequences, masks = make_sequences(shape, seed)
        reference.zero_grad()
        expected = torch.cat(list(map(partial(_compute_losses, reference), sequences, masks)))
        expected.sum().backward()
        module.zero_grad()
        with autocast(precision, device):
            loss = module(collate(sequences, masks, as_tree=True).to(device))
        loss.backward()
        assert computed[-1] == count_distinct_prefixes(sequences)
        assert _measure_error(module.objective.losses, expected) < tolerance
        for name, parameter in reference.named_parameters():
            if precision == "bf16" and name.endswith(("router.bias", "A_log", "dt_bias")):
                continue  # its terms nearly cancel, so rounding dominates even without a tree
            assert _measure_error(module.model.get_parameter(name).grad, parameter.grad) < tolerance, name

    check()


def _compute_losses(model: torch.nn.Module, sequence: np.ndarray, mask: np.ndarray) -> Tensor:
    ids = torch.from_numpy(sequence).long()
    logits = model(ids[None], use_cache=False).logits[0]
    return torch.nn.functional.cross_entropy(logits[:-1], ids[1:], reduction="none")[torch.from_numpy(mask[1:])]


def _measure_error(actual: Tensor, expected: Tensor) -> float:
    return float((actual.detach().cpu() - expected.detach()).norm() / expected.detach().norm())
