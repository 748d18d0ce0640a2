"""Shared prompts compared with eager attention on one sequence at a time, for the real and the pretended GPU."""

from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.data.batching.batch import PackedBatch, collate
from raylm.models.attention.packed import resolve_attention
from raylm.models.prepare import compile_blocks
from raylm.objectives.module import LossModule, try_shared_prompts
from raylm.utils.device import autocast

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
    "sinks": {"model_type": "gpt_oss", "sliding_window": 6, "num_local_experts": 2, "num_experts_per_tok": 2},
}
GROUPS = ((20, (3, 9)), (4, (1, 12, 5, 2)), (0, (3, 4)), (7, (2,)))
"""Lengths of a prompt and its completions: a pair, a group, a pair without a common token, and a single sequence."""
TOLERANCE = 0.05
"""Of the norm of a difference, relative. bf16 causes up to 0.03."""


def make_batch(groups: tuple[tuple[int, tuple[int, ...]], ...] = GROUPS) -> PackedBatch:
    """Returns random sequences with a loss on all tokens. The completions of a prompt differ in their first token."""
    rng = np.random.default_rng(0)
    sequences = []
    for prompt_length, completion_lengths in groups:
        prompt = rng.integers(1, 64, prompt_length)
        for index, length in enumerate(completion_lengths):
            sequences.append(np.concatenate([prompt, [1 + index], rng.integers(1, 64, length - 1)]).astype(np.int32))
    batch = collate(sequences, [np.ones(len(ids), bool) for ids in sequences])
    return replace(batch, group_sizes=tuple(len(lengths) for _, lengths in groups))


def build_module(feature: str, attention: str, device: torch.device, **settings: Any) -> LossModule:
    """Returns a model of FEATURES, always with the same weights."""
    torch.manual_seed(0)
    config = AutoConfig.for_model(**SHAPE | FEATURES[feature] | settings)
    model = AutoModelForCausalLM.from_config(config, attn_implementation=resolve_attention(attention, device))
    return LossModule(model.to(device)).train()


def assert_same_as_unshared(feature: str, attention: str, device: torch.device, option: str = "") -> None:
    """Checks the hidden states, the gradients and the number of computed tokens. option: checkpointing or compile."""
    batch = make_batch()
    reference = build_module(feature, "eager", torch.device("cpu"))
    sequences = batch.input_ids.split(batch.seq_lengths.tolist(), dim=1)
    expected = torch.cat([reference.model.model(ids, use_cache=False).last_hidden_state[0] for ids in sequences])
    directions = torch.randn_like(expected)
    expected.backward(directions)

    module = build_module(feature, attention, device)
    if option == "checkpointing":
        module.model.gradient_checkpointing_enable({"use_reentrant": False})
    if option == "compile":
        compile_blocks(module.model)
    try_shared_prompts(module, "bf16")
    computed = []
    module.model.model.norm.register_forward_hook(lambda *call: computed.append(call[-1].shape[1]))
    with autocast("bf16", device):
        states = module.compute_hidden_states(module.model, batch.to(device))
    states.backward(directions.to(device))

    assert (batch.num_tokens, computed) == (104, [72]), "20 + 3 x 4 tokens are repeated"
    _assert_close(states, expected, "hidden states")
    for name, parameter in reference.model.model.named_parameters():
        _assert_close(module.model.model.get_parameter(name).grad, parameter.grad, name)


def _assert_close(actual: Tensor, expected: Tensor, name: str) -> None:
    error = (actual.detach().cpu() - expected.detach()).norm() / expected.detach().norm()
    assert error < TOLERANCE, f"{name}: {error:.3f}"
