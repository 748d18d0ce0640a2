"""The repeated keys of shared prefixes: positions, compilation and memory. tests/gpu compares outputs and gradients.

PyTorch's own `varlen_attn` runs here on meta tensors.
"""

import torch
from torch import Tensor
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from raylm.data.batching.batch import PackedBatch
from raylm.models.attention.packed import VARLEN, build_packed_arguments, register_varlen
from tests.gpu.shared_prompts import build_module, make_batch

CPU = torch.device("cpu")
META = torch.device("meta")


def test_the_keys_of_a_prefix_precede_those_of_each_sequence_that_continues_it() -> None:
    arguments = build_packed_arguments(torch.tensor([1, 3, 1, 2]), VARLEN, CPU, torch.tensor([-1, -1, 1, 1]))
    assert arguments["key_positions"].tolist() == [0, 1, 2, 3, 1, 2, 3, 4, 1, 2, 3, 5, 6]
    assert arguments["key_boundaries"].tolist() == [0, 1, 4, 8, 13]
    assert arguments["max_length_k"] == 5
    assert arguments["cu_seq_lens_k"].tolist() == [0, 1, 4, 5, 7], "for a model that does not repeat the keys"


def test_varlen_is_compiled_once_for_all_groups() -> None:
    graphs = []

    def record(graph: torch.fx.GraphModule, inputs: list[Tensor]) -> torch.fx.GraphModule:
        graphs.append(graph)
        return graph

    attend = torch.compile(ALL_ATTENTION_FUNCTIONS[register_varlen()], backend=record, dynamic=True, fullgraph=True)
    module = torch.nn.Module()
    for lengths, continues in (([20, 3, 9, 5], [-1, 0, 0, -1]), ([7, 30, 2, 2, 1, 8], [-1, -1, 1, 1, 1, 1])):
        arguments = build_packed_arguments(torch.tensor(lengths), VARLEN, META, torch.tensor(continues))
        states = (torch.empty(1, heads, sum(lengths), 16, dtype=torch.bfloat16, device=META) for heads in (4, 2, 2))
        output, _ = attend(module, *states, None, **arguments)
        assert output.shape == (1, sum(lengths), 4, 16)
    assert len(graphs) == 1


def _count_saved_bytes(batch: PackedBatch, *, shares_prompts: bool) -> int:
    """Returns the size of the floating-point tensors that a model with a KV head for each head saves for backward."""
    module = build_module("plain", "eager", META, num_key_value_heads=4).bfloat16()
    module.model.config._attn_implementation = register_varlen()
    module.model.get_input_embeddings().register_forward_hook(lambda *call: call[-1].bfloat16())
    module.shares_prompts = shares_prompts
    storages = set()

    def save(tensor: Tensor) -> Tensor:
        if tensor.is_floating_point():
            storages.add(tensor.untyped_storage())
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor):
        module.compute_hidden_states(module.model, batch.to(META))
    return sum(storage.nbytes() for storage in storages)


def test_a_pair_needs_less_memory_than_the_planner_counts_for_its_two_sequences() -> None:
    """Even with a prompt of one token. The planner does not know whether a model can share prompts."""
    pair = make_batch(((1, (9, 9)),))
    assert _count_saved_bytes(pair, shares_prompts=True) < _count_saved_bytes(pair, shares_prompts=False)


def test_each_completion_adds_the_keys_and_values_of_its_prompt() -> None:
    """docs/online-training.md states this."""
    group = _count_saved_bytes(make_batch(((20, (2, 2, 2)),)), shares_prompts=True)
    single = _count_saved_bytes(make_batch(((20, (6,)),)), shares_prompts=True)
    token_bytes = 2 * 2 * 64 * 2  # layers, keys and values, heads x head_dim, bf16
    assert group - single == 3 * 20 * token_bytes
